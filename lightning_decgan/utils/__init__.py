"""Small tools that know nothing of gossip or GANs."""
