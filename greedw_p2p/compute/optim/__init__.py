"""Optimizers: map a state and a mean gradient to the next state, bit-identical on all hosts."""
