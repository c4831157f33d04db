"""The path of a client's frames to the MetaService and back."""
