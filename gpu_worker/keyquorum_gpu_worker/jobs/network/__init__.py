"""The private network of a job on several machines: one WireGuard interface in a network namespace of the job's own.

- ``private``: one rank's side of the network
- ``settings``: the address and ports at which other machines reach this one
- ``layout``: names and addresses inside the network
- ``variables``: what torchrun, NCCL and MPI find in a job
- ``mpi``: the program that stands in front of ``mpirun`` in a job
- ``pulse``: notices whether the other ranks can be reached
- ``in_kernel``: configures the kernel's WireGuard
- ``userspace``: runs and configures ``wireguard-go``
- ``netlink``: messages to the kernel
- ``helper``: child processes that make the namespace, and that confine ``wireguard-go``
"""
