"""The names that the package imports from Lightning, and its patches of other libraries.

lightning_api.py   what the package takes from Lightning
hydra_api.py       what differs between the versions of Hydra
patches.py         every method that the package replaces
exits.py           notices a script that fails by `sys.exit(1)`
"""
