"""What `decgan run` works out before it starts the workers."""
