"""The command `decgan` and its commands for gossip. Nothing heavy is imported before the command is known."""
