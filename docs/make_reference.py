"""Copy the package's signatures and docstrings into the pages of `docs/reference/`: `make reference`.

A page names an object, and the members to show with it, in a comment. The text between that comment and the next
`<!-- end -->` is generated, and the rest of the page is written by hand:

    <!-- docstring: lightning_decgan.Node step average -->
    <!-- end -->
"""

import re
import textwrap
from pathlib import Path

import griffe

ROOT = Path(__file__).parents[1]
ENTRY = re.compile(r"^(<!-- docstring: (.+?) -->\n).*?^<!-- end -->$", re.MULTILINE | re.DOTALL)
INDENTED = r"((?:\n*    .*)+)"
SECTION = re.compile(rf"^(Args|Attributes|Raises|Returns|Examples?|Sources?):(.*)\n{INDENTED}", re.MULTILINE)
LISTS = {"Args": "Arguments", "Attributes": "Attributes", "Raises": "Raises"}
WIDTH = 88

# Equations become plain text, which an editor, a Git host and the built site all show without a script.
SYMBOLS = {
    "alpha": "α", "beta": "β", "gamma": "γ", "delta": "δ", "epsilon": "ε", "mu": "μ", "tau": "τ",  # noqa: RUF001
    "nabla": "∇", "sum": "Σ", "sqrt": "√", "le": "≤", "sim": "~", "mid": "|", "leftarrow": "←", "|": "‖",
    "log": "log", "max": "max", "tfrac12": "½", ",": " ", ";": " ",
}  # fmt: skip


def pages() -> dict[Path, str]:
    """Return the text that each page of the reference should have."""
    package = griffe.load("lightning_decgan", search_paths=[ROOT], allow_inspection=False)
    return {page: fill(page.read_text("utf-8"), package) for page in sorted(ROOT.glob("docs/reference/*.md"))}


def fill(page: str, package: griffe.Object | griffe.Alias) -> str:
    """Return `page` with all its entries generated anew."""

    def entry(found: re.Match[str]) -> str:
        path, *members = found[2].split()
        thing = package[path.removeprefix(f"{package.name}.")]
        heading = "###" if "\n## " in ENTRY.sub("", page[: found.start()]) else "##"
        parts = [f"{heading} {thing.name}", describe(thing, path)]
        for name in members:
            parts += [f"{heading}# {thing.name}.{name}", describe(thing.all_members[name], name)]
        return "\n\n".join([found[1].rstrip(), *parts, "<!-- end -->"])

    return ENTRY.sub(entry, page)


def describe(thing: griffe.Object | griffe.Alias, name: str) -> str:
    """Return the signature and the docstring of a class, a function or a property."""
    if thing.docstring is None:
        raise ValueError(f"{thing.path} is in the reference, but has no docstring")
    return f"```python\n{signature(thing, name)}\n```\n\n{markdown(thing.docstring.value)}"


def signature(thing: griffe.Object | griffe.Alias, name: str) -> str:
    """Return how `thing` is called, with a line for each argument if one line is too long."""
    if isinstance(thing, griffe.Alias):
        thing = thing.final_target
    if isinstance(thing, griffe.Attribute):
        return f"{name}: {thing.annotation}"
    assert isinstance(thing, griffe.Class | griffe.Function)
    arguments: list[str] = []
    for parameter in thing.parameters:
        kind = parameter.kind.name if parameter.kind else ""
        if kind == "keyword_only" and not any(argument.startswith("*") for argument in arguments):
            arguments.append("*")
        stars = {"var_positional": "*", "var_keyword": "**"}.get(kind, "")
        annotation = f": {parameter.annotation}" if parameter.annotation else ""
        default = f" = {parameter.default}" if parameter.default and not stars else ""
        if parameter.name != "self":
            arguments.append(f"{stars}{parameter.name}{annotation}{default}")
    if isinstance(thing, griffe.Class):
        head, tail = f"class {name}(", ")"
    else:
        head, tail = f"def {name}(", f") -> {thing.returns}"
    line = head + ", ".join(arguments) + tail
    return line if len(line) <= WIDTH else "\n".join([head, *(f"    {argument}," for argument in arguments), tail])


def markdown(docstring: str) -> str:
    """Convert a docstring in Google's style, with Sphinx's roles and equations, to Markdown."""
    text = re.sub(r":math:`([^`]+)`", lambda found: f"`{plain(found[1])}`", docstring)
    text = re.sub(r":\w+:`(?:~[\w.]+\.)?([\w.]+)`", r"`\1`", text)
    text = re.sub(r"``([^`]+)``", r"`\1`", text)
    text = re.sub(rf"^\.\. math::\n{INDENTED}", lambda found: equations(found[1]), text, flags=re.MULTILINE)
    text = re.sub(r"^(Sources?): ", r"**\1:** ", SECTION.sub(section, text), flags=re.MULTILINE)
    return text.strip()


def section(found: re.Match[str]) -> str:
    """Convert one section of a docstring, such as `Args:`."""
    title, body = found[1], textwrap.dedent(found[3])
    if title in LISTS:
        items = (" ".join(item.split()).partition(": ") for item in re.split(r"\n(?=\S)", body))
        lines = (f"- `{names.replace(', ', '`, `')}`: {meaning}" for names, _, meaning in items)
        return f"**{LISTS[title]}:**\n\n" + "\n".join(lines)
    if title.startswith("Example"):
        words, prompt, code = body.partition(">>>")
        code = re.sub(r" *# doctest:.*", "", prompt + code)
        # Not "pycon", which `ruff format` would rewrite.
        return f"**{title}:**{found[2]} {words}".rstrip() + (f"\n\n```python\n{code}\n```" if code else "")
    return f"**{title}:**{found[2]} {body}"


def equations(latex: str) -> str:
    """Return displayed equations as a block of text, one to a line."""
    lines = (plain(line).rstrip(",") for line in re.split(r"\\\\|,\s*\\q?quad", latex))
    return "\n".join(["```text", *filter(None, lines), "```"])


def plain(latex: str) -> str:
    r"""Spell an equation in Unicode: `\gamma^{k+1}` becomes `γ^(k+1)`."""

    def symbol(found: re.Match[str]) -> str:
        if found[1] not in SYMBOLS:
            raise ValueError(f"add {found[0]} to SYMBOLS in {__file__}: a docstring has {latex.strip()}")
        return SYMBOLS[found[1]]

    text = re.sub(r"\\(?:text|mathrm)\{([^}]*)\}|\\q?quad", lambda found: found[1] or " ", latex.replace("&", ""))
    text = re.sub(r"\\hat (\w)", "\\1\N{COMBINING CIRCUMFLEX ACCENT}", text)
    text = re.sub(r"\\(tfrac12|[a-zA-Z]+|.)", symbol, text)
    return " ".join(text.replace("{", "(").replace("}", ")").split())


if __name__ == "__main__":
    for page, text in pages().items():
        page.write_text(text, "utf-8")
