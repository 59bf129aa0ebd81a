"""The pictures and charts that the commands draw."""
