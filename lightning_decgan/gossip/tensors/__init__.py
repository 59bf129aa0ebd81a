"""Where the exchanged tensors are stored, and how they are read and written.

vector.py, buffer.py    many tensors as one flat vector; fragments.py holds parts of it
device.py, staging.py   timing and copies on a GPU; pinned.py has its buffers in main memory
pending.py              increments that wait for an optimizer's step
views.py                samples a tensor's numbers, and says which tensors share their memory
padded.py               a flat tensor with views in the memory formats of other tensors
rounding.py             rounds tensors for a transfer that happens once
codebooks.py            the codebooks of vector quantizers, which no optimizer trains
"""
