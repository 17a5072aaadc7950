"""Emulated networks on one host: bridged namespaces with bandwidth limits."""
