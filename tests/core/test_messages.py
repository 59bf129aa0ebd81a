"""docs/messages.md has a row for each warning of the strategy's code, and quotes only what that code says."""

import ast
import re
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "lightning_decgan"
PARTS = (
    "strategy",
    "engine",
    "gossip",
    "peers",
    "launch",
    "torchrun",
    "compat",
    "node.py",
    "fabric.py",
    "utils/graphs.py",
)
COMMAND = ("cli/agent", "cli/commands/run.py")  # `decgan run` prints its lines, and logs nothing

WARNS = re.compile(
    r".*\.(warning|error|critical|exception)|_log\.log|warnings\.warn|rank_zero_warn|.*events\.add(_once)?"
)
# These functions warn with a text that they are given. So their callers need a row, and they do not.
PASSES_ON = re.compile(r"(.*\.)?(log_once|_log_if_changed|_say)")
# These log an error, or a text that was put together earlier.
WITHOUT_OWN_TEXT = {
    "gossip/events.py": ("add", "show_summary"),
    "launch/exits.py": ("refuse",),
    "peers/errors.py": ("shorten_tracebacks", "hook"),
    "peers/transport/refusals.py": ("log",),
    "strategy/outputs/paths_and_loggers.py": ("update_members",),
}


@cache
def modules(parts):
    files = (file for part in parts for file in ([PACKAGE / part] if "." in part else (PACKAGE / part).rglob("*.py")))
    return {file.relative_to(PACKAGE).as_posix(): ast.parse(file.read_text()) for file in sorted(files)}


def texts_in(node):
    """The strings below a node, without docstrings. An f-string has one for each part between its fields."""
    docstrings = {each.value for each in ast.walk(node) if isinstance(each, ast.Expr)}
    constants = (each for each in ast.walk(node) if isinstance(each, ast.Constant) and each not in docstrings)
    return [each.value for each in constants if isinstance(each.value, str)]


def functions_in(tree):
    return [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]


def names_in(node):
    return {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}


@cache
def explainers(tree=None):
    """The functions that return the text of a message: a module's private ones, or the public ones of all."""
    if tree is not None:
        return [function for function in functions_in(tree) if function.name.startswith("_explain")]
    return [
        each for other in modules(PARTS).values() for each in functions_in(other) if each.name.startswith("explain")
    ]


def texts_of(call, function, tree):
    """The strings of a call, of the variables and constants in it, and of the functions that explain something."""
    assignments = [node for node in (*ast.walk(function), *tree.body) if isinstance(node, ast.Assign | ast.NamedExpr)]
    sources = [*call.args]
    for source in sources:  # the list grows
        used = names_in(source)
        called = {ast.unparse(each.func).rpartition(".")[2] for each in ast.walk(source) if isinstance(each, ast.Call)}
        for node in assignments:
            targets = getattr(node, "targets", None) or [node.target]
            if any(getattr(each, "id", None) in used for each in targets) and node.value not in sources:
                sources.append(node.value)
        sources += [each for each in explainers() + explainers(tree) if each.name in called and each not in sources]
    return [text for source in sources for text in texts_in(source)]


def warnings():
    """Yield the place and the strings of each warning."""
    for file, tree in modules(PARTS).items():
        for function in functions_in(tree):
            if function.name in WITHOUT_OWN_TEXT.get(file, ()) or PASSES_ON.fullmatch(function.name):
                continue
            for call in (node for node in ast.walk(function) if isinstance(node, ast.Call)):
                name = ast.unparse(call.func)
                if call.args and (WARNS.fullmatch(name) or PASSES_ON.fullmatch(name)):
                    yield f"{file}:{call.lineno}", texts_of(call, function, tree)


def phrases():
    """What the first column of the page's tables quotes."""
    cells = re.findall(r"^\| (.*?) \|", (ROOT / "docs/messages.md").read_text(), flags=re.MULTILINE)
    return [phrase for cell in cells for phrase in re.findall(r'"([^"]+)"', cell)]


def test_each_warning_has_a_row():
    quoted, found = phrases(), dict(warnings())
    lacking = [place for place, texts in found.items() if not any(each in text for each in quoted for text in texts)]
    assert len(found) > 80
    assert not lacking, "quote a few words of each in docs/messages.md"


def test_each_quoted_phrase_is_in_the_code():
    texts = "\0".join(text for tree in modules(PARTS + COMMAND).values() for text in texts_in(tree))
    assert len(phrases()) > 80
    assert [phrase for phrase in phrases() if phrase not in texts] == []
