"""The protocol definitions and shared code with which the parts of keyquorum communicate.

- ``v1``: the protocol buffers and gRPC services, with the generated code
- ``wire``: errors, TLS identities, access control and files, for every role
"""
