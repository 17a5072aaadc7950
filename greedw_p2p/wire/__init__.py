"""The wire protocol: framing, message types and their codec. It performs no I/O."""
