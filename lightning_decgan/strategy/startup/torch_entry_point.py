"""The entry point that torch calls at the end of `import torch`; see `autoload`.

A copy of this file is installed beside the package, as `lightning_decgan_autoload`, so that torch can still be imported
when the package has been moved or removed.
"""


def install() -> None:
    """Register the strategy's names, if the package can be imported."""
    try:
        from lightning_decgan.strategy import autoload

        autoload.install()
    except Exception:  # noqa: S110  # whatever it is: `import torch` belongs to somebody else's program
        pass
