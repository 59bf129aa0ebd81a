"""All that depends on the internals or the version of another library.

lightning_api.py   what the package takes from Lightning
patches.py         every method that the package replaces
"""
