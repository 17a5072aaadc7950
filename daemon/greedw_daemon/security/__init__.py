"""Node authentication: keys, certificates and the TLS contexts built from them."""
