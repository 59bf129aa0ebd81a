"""The process of `decgan run` on a machine. It meets the others and starts the workers, like torchrun's agent."""
