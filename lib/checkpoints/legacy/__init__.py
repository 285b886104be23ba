"""The models that only checkpoints of earlier versions hold."""
