"""Looks at the user's hooks and attributes, to forbid a skip and to tell what a joining worker needs."""
