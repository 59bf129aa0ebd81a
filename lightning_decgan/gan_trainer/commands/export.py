"""`decgan export`: a run's generator as a file for other programs, compared with the original on the spot."""

from __future__ import annotations

import io
import json
import logging
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lightning_decgan.cli.arguments import announce_torch
from lightning_decgan.gan_trainer.arguments import RunParser
from lightning_decgan.gan_trainer.runs.folder import find_checkpoint, run_folder
from lightning_decgan.utils.errors import UsageError, as_usage_error

if TYPE_CHECKING:
    from torch import Tensor
    from torch.export import ExportedProgram

FORMATS = {
    ".onnx": "for ONNX Runtime and other programs",
    ".pt2": "for torch.export.load",
    ".ckpt": "small, for load_generator and the commands of decgan",
}
_MOST_IMAGES = 2**31 - 1  # torch 2.6 cannot export some layers for a batch without a limit


def main(argv: Sequence[str]) -> int:
    """Runs `decgan export`."""
    formats = "; ".join(f"{ending} {use}" for ending, use in FORMATS.items())
    parser = RunParser("export", f"Write the averaged generator of a run to a file: {formats}.")
    parser.add_model()
    parser.add_argument("--site", metavar="NAME", help="keep only the classes that this site has trained")
    parser.add_output("generator.onnx", *FORMATS)
    arguments = parser.parse_args(argv)
    path = arguments.output or run_folder(arguments.run) / "generator.onnx"
    ending = path.suffix.lower()
    announce_torch("export")
    if ending == ".onnx":
        _check_installed()
    import torch

    from lightning_decgan.data.folder.left_out import printable
    from lightning_decgan.gan_trainer.runs.trained import generator_of, load_trained
    from lightning_decgan.utils.files import write_bytes_atomically

    if (
        ending == ".ckpt"
        and path.is_file()
        and (
            "checkpoints" in (path.absolute().parent.name, path.resolve().parent.name)
            or path.samefile(find_checkpoint(arguments.run))
        )
    ):
        raise UsageError(f"--output must not replace a checkpoint to go on from, found {path}")
    trained = load_trained(arguments.run, trust_targets=arguments.trust_targets)
    if arguments.site is not None:
        table = trained.table("--site", arguments.site)
        table.sites = table.trained(arguments.site)
        trained = replace(trained, site=arguments.site)
    generator: Any = generator_of(trained.model, trained.class_names)
    latent_shape = trained.model.sample_latent(1).shape[1:]
    torch.manual_seed(arguments.seed)
    names = generator.class_names if trained.model.class_table else trained.class_names[: generator.num_classes or 0]
    buffer, metadata = io.BytesIO(), {"class_names": json.dumps(names)}
    if ending == ".ckpt":
        torch.save(trained.without_training(), buffer)
    elif ending == ".pt2":
        torch.export.save(_program(generator, latent_shape), buffer, extra_files=metadata)
    else:
        buffer.write(_onnx(_program(generator, latent_shape), metadata))
    write_bytes_atomically(path, buffer.getbuffer())

    batches = [_inputs(generator, latent_shape, count) for count in (1, 5)]
    difference = max(
        float((run_exported(path, *inputs, trust_targets=arguments.trust_targets) - generator(*inputs)).abs().max())
        for inputs in batches
    )
    print(f"pixels differ by at most {difference:.1e} from the original's, which go from -1 to 1")
    classes = f", classes (n,) int64 from 0 to {generator.num_classes - 1}" if generator.num_classes else ""
    shape = ", ".join(map(str, generator(*batches[0]).shape[1:]))
    print(f"latents (n, {', '.join(map(str, latent_shape))}) float32{classes} -> images (n, {shape}) float32")
    if hasattr(generator, "class_shares"):
        shares = enumerate(zip(generator.class_names, generator.class_shares.tolist(), strict=True))
        print("shares of the classes:", ", ".join(f"{label} {name} {share:.1%}" for label, (name, share) in shares))
    elif names:
        print("classes:", ", ".join(f"{label} {printable(name)}" for label, name in enumerate(names)))
    print(path)
    return 0


def run_exported(path: Path, *inputs: Tensor, trust_targets: bool = False) -> Tensor:
    """What an exported generator makes of latents, and of classes where it has some."""
    import torch

    from lightning_decgan.gan_trainer.runs.trained import load_generator

    if path.suffix.lower() == ".onnx":
        import onnxruntime

        session = onnxruntime.InferenceSession(path, providers=["CPUExecutionProvider"])
        names = [entry.name for entry in session.get_inputs()]
        return torch.from_numpy(session.run(None, {name: x.numpy() for name, x in zip(names, inputs, strict=True)})[0])
    if path.suffix.lower() == ".pt2":
        return torch.export.load(path).module()(*inputs)
    return load_generator(path, trust_targets=trust_targets)(*inputs)


def _inputs(generator: Any, latent_shape: Sequence[int], count: int) -> tuple[Tensor, ...]:
    import torch

    latent = torch.randn(count, *latent_shape, device="cpu")
    return (latent, torch.arange(count, device="cpu") % generator.num_classes) if generator.num_classes else (latent,)


def _program(generator: Any, latent_shape: Sequence[int]) -> ExportedProgram:
    """The generator as a graph for any number of images."""
    import torch

    inputs, batch = _inputs(generator, latent_shape, 5), torch.export.Dim("batch", max=_MOST_IMAGES)
    # A network of the user's own may do anything.
    with as_usage_error(Exception, prefix=f"{type(generator).__name__} cannot be exported by torch.export: "):
        program = torch.export.export(generator, inputs, dynamic_shapes=tuple({0: batch} for _ in inputs))
    for part in program.graph_module.modules():
        for node in part.graph.nodes if isinstance(part, torch.fx.GraphModule) else ():
            node.meta.pop("stack_trace", None)  # it has the paths of this machine's source files
    return program


def _onnx(program: ExportedProgram, metadata: Mapping[str, str]) -> bytes:
    import torch

    logging.getLogger("torch.onnx").setLevel(logging.ERROR)  # it tells what it does not find of torchvision
    names = ["latent", "labels"][: len(program.graph_signature.user_inputs)]
    export = partial(torch.onnx.export, input_names=names, output_names=["images"], dynamo=True, verbose=False)
    with warnings.catch_warnings(action="ignore"):
        try:
            exported = export(program)
        except torch.onnx.OnnxExporterError:  # torch 2.6 fails on these two operators
            aten = torch.ops.aten
            simpler = {aten._native_batch_norm_legit_no_training.default: _batch_norm, aten.addcmul.default: _addcmul}
            exported = export(program.run_decompositions(simpler))
    assert exported is not None
    for node in exported.model.graph.all_nodes():
        node.metadata_props.pop("pkg.torch.onnx.stack_trace", None)
    exported.model.metadata_props.update(metadata)
    return exported.model_proto.SerializeToString()


def _addcmul(base: Tensor, first: Tensor, second: Tensor, value: float = 1) -> Tensor:
    return base + value * first * second


def _batch_norm(
    maps: Tensor,
    weight: Tensor | None,
    bias: Tensor | None,
    mean: Tensor,
    variance: Tensor,
    momentum: float,
    eps: float,
) -> tuple[Tensor, Tensor, Tensor]:
    """Normalize by running statistics. Like torch's operator, return no statistics of the batch."""
    shape = [-1] + [1] * (maps.ndim - 2)
    maps = (maps - mean.view(shape)) / (variance.view(shape) + eps).sqrt()
    if weight is not None:
        maps = maps * weight.view(shape)
    if bias is not None:
        maps = maps + bias.view(shape)
    return maps, mean.new_zeros(0), mean.new_zeros(0)


def _check_installed() -> None:
    for package in ("onnxscript", "onnxruntime"):
        try:
            __import__(package)
        except ImportError as error:
            raise UsageError(f".onnx needs {package}: pip install 'lightning-decgan[onnx]' ({error})") from error
