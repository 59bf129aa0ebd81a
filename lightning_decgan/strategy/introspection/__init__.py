"""Observes the state that the user's code keeps, to tell which steps may be skipped and what a joiner needs."""
