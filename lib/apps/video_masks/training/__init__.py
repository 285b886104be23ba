"""Train the network that propagates masks: its examples, its loss and its sweeps."""
