"""Load, check and save the weights of models."""
