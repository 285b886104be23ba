"""Train the network that answers clicks: its examples, the simulated user, and its loss."""
