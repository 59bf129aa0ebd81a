"""What `decgan train` stores, and how it is read. The commands and `load_generator` build on this.

folder.py                 finds a run's folder and its checkpoints
facts.py, comparison.py   what the files in a folder say about a run, and what sets runs apart
embedded.py               the options and other entries that a checkpoint carries; image_record.py has those of images
trust.py                  which classes those options may name
migration.py              converts what earlier releases have stored
trained.py                makes the model or the generator of a checkpoint
"""
