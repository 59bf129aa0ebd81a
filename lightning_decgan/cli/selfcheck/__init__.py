"""The workers of `decgan check`, and what they try."""
