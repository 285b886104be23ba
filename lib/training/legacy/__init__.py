"""What only the training runs of earlier versions need to resume."""
