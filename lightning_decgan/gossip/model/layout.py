"""Which tensors gossip: every parameter that is trained (`trained.py`), each once, and the rows of codebooks.

Frozen parameters start equal and stay equal. Copies such as an EMA stay local, because the mean of the workers' EMAs is
the EMA of their mean.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence

from torch import Tensor
from torch.nn import Module
from torch.optim import Optimizer

from lightning_decgan.gossip.model.trained import TrainedParameters
from lightning_decgan.gossip.optimizers.optimizers import Optimizers
from lightning_decgan.gossip.optimizers.probe import held
from lightning_decgan.gossip.sharing.declarations import Declared
from lightning_decgan.gossip.sharing.policy import SharingPolicy
from lightning_decgan.gossip.tensors.codebooks import Codebook, find_codebooks
from lightning_decgan.gossip.tensors.vector import FlatVector, describe_tensors


class Layout:
    """Tracks which tensors gossip during a run, in which callbacks unfreeze parameters and code replaces buffers.

    Args:
        module: the model.
        optimizers: the optimizers that train the model.
        buffers: `"average"` if the model's floating-point buffers gossip as well.
        sharing: decides which of these buffers stay with this worker.
        declared: parameters that count as trained before any optimizer is known to hold them.

    Attributes:
        trained: the parameters that gossip.
        by_hand: the names of those that no optimizer holds.
        codebooks: the codebooks that gossip, by the names of their rows.
    """

    def __init__(
        self,
        module: Module,
        optimizers: Optimizers,
        buffers: str,
        sharing: SharingPolicy,
        declared: Iterable[Tensor] = (),
    ) -> None:
        self._module = module
        self._optimizers = optimizers
        self._buffers = buffers
        self._sharing = sharing
        self.trained = TrainedParameters(module, optimizers.all, declared)
        self.by_hand: set[str] = set()
        self._resumed_names: Collection[str] = ()  # these buffers gossip in any case, as in the run that is resumed
        self.codebooks: dict[str, Codebook] = {}
        self._identities: list[int] = []  # the ids of all objects from which the last vector was derived

    def resume(self, names: Collection[str] | None) -> None:
        """Let the tensors gossip that did when a checkpoint was written. `names` is None if it does not list them."""
        if names is None:
            self._resumed_names = caches(self._module)
            return
        self._resumed_names = names
        self.trained.add_names(names)

    def follow(
        self, vector: FlatVector | None = None, has_exact_buffers: bool = False, with_codebooks: bool = True
    ) -> FlatVector:
        """Return the vector of the tensors that gossip.

        Args:
            vector: the present vector. It is reused if its names, shapes and dtypes match, and otherwise passes its
                pending increments on.
            has_exact_buffers: whether buffers travel apart from the weights, because these may be compressed.
            with_codebooks: false for a checkpoint of version 0.2.0, in which codebooks did not gossip.
        """
        optimizers = [*self._optimizers.given, *self._optimizers.found]
        buffers = []
        if self._buffers == "average":
            buffers = list(self._module.buffers())
        choices = self._resumed_names, with_codebooks, has_exact_buffers
        identities = [self.trained.changes, *map(id, (*choices, *optimizers, *held(optimizers), *buffers))]
        if vector is not None and identities == self._identities:  # cheap enough to ask after every batch
            return vector
        named = self.tensors(with_codebooks)
        self._identities = identities
        in_optimizers = self.trained.in_optimizers()
        parameters = (item for item in self._module.named_parameters() if item[0] in named)
        self.by_hand = {name for name, parameter in parameters if parameter not in in_optimizers}
        exact = {}
        if has_exact_buffers:
            exact = {name: named.pop(name) for name, _ in self._module.named_buffers() if name in named}
        if vector is not None and _fits(vector, named) and _fits(vector.exact, exact):
            vector.rebind(named.values(), _anchor_offset(optimizers))
            if vector.exact is not None:
                vector.exact.rebind(exact.values())
        else:
            vector = FlatVector(named.items(), _anchor_offset(optimizers), None if vector is None else vector.pending)
            if exact:
                vector.exact = FlatVector(exact.items())
        vector.copies = self._optimizers.copies
        vector.codebooks = self.codebooks
        return vector

    def describe(self) -> list[str]:
        """Return a line for each tensor that may gossip. These do not depend on what is frozen at this moment."""
        in_optimizers = self.trained.in_optimizers()
        names = [name for name, parameter in self._module.named_parameters() if parameter in in_optimizers]
        return [f"gossips {name}" for name in dict.fromkeys([*names, *self.tensors()])]

    def tensors(self, with_codebooks: bool = True) -> dict[str, Tensor]:
        """Return the tensors that gossip by name: parameters first, then buffers, then the rows of codebooks."""
        module = self._module
        given = {*held(self._optimizers.given)}
        trained = self.trained.current()
        named: dict[str, Tensor] = {name: each for name, each in module.named_parameters() if each in trained}
        # If a module has no optimizer, Lightning's mock optimizer holds a dummy tensor that needs no gradient.
        unknown = sum(parameter.requires_grad for parameter in given - {*module.parameters()})
        if unknown:
            raise ValueError(
                f"the optimizers hold {unknown} parameters that {type(module).__name__} does not register"
                " and that workers cannot average; make them attributes of the module (nn.Parameter, nn.ParameterList)"
            )
        if self._buffers == "average":
            # Pruning masks are left out, because the average of different masks would prune less.
            masks = {f"{name.removesuffix('_orig')}_mask" for name, _ in module.named_parameters()}
            left_out = masks | caches(module).difference(self._resumed_names)
            staying = self._sharing.kept_buffers(module)
            left_out |= {name for name, buffer in module.named_buffers() if id(buffer) in staying}
            named |= {name: buffer for name, buffer in module.named_buffers() if name not in left_out}
        self._follow_codebooks(trained | self.trained.in_optimizers(), with_codebooks)
        in_rows = {tensor for codebook in self.codebooks.values() for tensor in codebook.tensors}
        named = {name: tensor for name, tensor in named.items() if tensor not in in_rows}
        named |= {name: codebook.rows for name, codebook in self.codebooks.items()}
        by_memory: dict[tuple[int | str, int], str] = {}
        for name, tensor in named.items():
            # Integers, and masks that hold infinities, stay the same everywhere. A trained parameter may be frozen now.
            is_real_or_complex = tensor.is_floating_point() or tensor.is_complex()
            if is_real_or_complex and (tensor.requires_grad or tensor in trained or tensor.isfinite().all()):
                # Two parameters over the same memory, such as a weight and its transpose, would get increments twice.
                by_memory.setdefault((tensor.data_ptr() or name, tensor.nbytes), name)
        return {name: named[name] for name in by_memory.values()}

    def names_of_codebooks(self) -> set[str]:
        """Return the names of the tensors in gossiping codebook layers and in copies of those layers.

        After a code is restarted, these tensors differ between workers for some steps.
        """
        kinds = {type(codebook.layer) for codebook in self.codebooks.values()}
        layers = ((path, layer) for path, layer in self._module.named_modules() if type(layer) in kinds)
        return {name for path, layer in layers for name in layer.state_dict(prefix=f"{path}.")}

    def _follow_codebooks(self, trained: Collection[Tensor], with_codebooks: bool) -> None:
        """Update `codebooks`, the vector quantization layers that gossip.

        While a layer gossips, only the first worker reinitializes its unused codes. When it stops gossiping, each
        worker does that for itself again.
        """
        known = {codebook.layer: codebook for codebook in self.codebooks.values()}
        found = {}
        if with_codebooks:
            found = find_codebooks(self._module, trained)
        self.codebooks = {}
        for path, (layer, codes) in found.items():
            if self._sharing.declarations.of(f"{path}.{codes}") is Declared.OWN:
                continue
            codebook = known.pop(layer, None)
            if codebook is None:
                codebook = Codebook(layer, codes)
            self.codebooks[f"{path} (codebook)"] = codebook
        for codebook in known.values():
            codebook.follow(is_first=True)


def _fits(vector: FlatVector | None, named: dict[str, Tensor]) -> bool:
    """Whether a vector is made for tensors of these names, shapes and dtypes."""
    if vector is None:
        return not named
    return vector.layout == tuple(describe_tensors(named.items(), "tensor"))


def caches(module: Module) -> set[str]:
    """Return the names of the non-persistent buffers. Such a cache may have a different length on each worker."""
    return {
        f"{path}.{name}".lstrip(".")
        for path, layer in module.named_modules()
        for name in layer._non_persistent_buffers_set
    }


def _anchor_offset(optimizers: Sequence[Optimizer]) -> Callable[[Tensor], Tensor | None] | None:
    """Return a function that asks a parameter's optimizer what to add to it before an exchange, if any has that."""
    getters = {
        id(parameter): optimizer.anchor_offset
        for optimizer in optimizers
        if hasattr(optimizer, "anchor_offset")
        for parameter in held([optimizer])
    }

    def offset_of(tensor: Tensor) -> Tensor | None:
        getter = getters.get(id(tensor))
        return None if getter is None else getter(tensor)

    return offset_of if getters else None
