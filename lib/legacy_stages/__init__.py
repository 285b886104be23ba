"""The stages of the pipeline that only checkpoints of earlier versions run."""
