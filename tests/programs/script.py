"""Runs the programs of `Setting.SCRIPT`: `python -m tests.programs.script FOLDER [WORDS OF A NAME ...]`.

`PROGRAMS_STRATEGY` and `PROGRAMS_LIGHTNING` choose the strategy and the name of Lightning. Worker 0 prints what came of
each program as one line of JSON: "works", or the traceback.

After changing a program or upgrading Lightning, check the programs themselves with
`PROGRAMS_STRATEGY=ddp_find_unused_parameters_true`.
"""

import json
import os
import sys
import traceback
import warnings
from pathlib import Path

from tests.programs.catalogue import Setting, pl, programs_in, run


def main(folder, *words):
    warnings.filterwarnings("ignore")
    results = {}
    for name in programs_in(Setting.SCRIPT):
        if words and not any(word in name for word in words):
            continue
        pl.seed_everything(1, verbose=False)
        try:
            run(Setting.SCRIPT, name, Path(folder))
            results[name] = "works"
        except Exception:
            results[name] = traceback.format_exc()
    if int(os.environ.get("LOCAL_RANK", "0")) == 0:
        print(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
