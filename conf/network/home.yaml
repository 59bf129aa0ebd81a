# Homes, whose uplinks are slow. Each worker stands for a machine, and the run reports the time that those would take.
mbit: 20            # each machine's uplink
latency_ms: 25      # one way
step_ms: null       # a step on one machine; null: measured here, on one worker alone
all_means: true     # false: each score has the time of a run that validates only there
