"""Status, topology, health warnings and change events. None affects the protocol."""
