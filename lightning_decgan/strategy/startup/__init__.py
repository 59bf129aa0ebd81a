"""What happens before a worker connects: the choice of its strategy and its device, and checks of its settings."""
