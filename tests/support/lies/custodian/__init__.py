"""One lying custodian of three, behind an honest coordinator.

- ``forgeries``: the false forms of an answer, from its protobuf descriptor and its signed payloads
- ``processes``: the custodian that sends them, and a coordinator that hears this custodian first
- ``uses``: what people do meanwhile, and what they must get
"""
