"""What happens before a worker trains: the choice of its strategy and device, checks, and fits that it has missed."""
