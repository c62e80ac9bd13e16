"""A contract for import-linter: the source modules import from a package only names that are in an ``__all__``."""

import ast
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from importlinter import Contract, ContractCheck, fields, output


def internal_imports(source, package):
    """The names that ``source`` imports from ``package`` although they are not public."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):  # its attributes could be anything
            yield from (each.name for each in node.names if each.name.partition(".")[0] == package)
        elif isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] == package:
            public = vars(import_module(node.module)).get("__all__", ())
            yield from (f"{node.module}.{each.name}" for each in node.names if each.name not in public)


class PublicNames(Contract):
    source_modules = fields.ListField(subfield=fields.StringField())
    package = fields.StringField()

    def check(self, graph, verbose):
        files = [file for name in self.source_modules for file in Path(find_spec(name).origin).parent.rglob("*.py")]
        found = [f"{file}: {name}" for file in files for name in internal_imports(file.read_text(), self.package)]
        return ContractCheck(kept=not found, metadata={"found": found})

    def render_broken_contract(self, check):
        for line in check.metadata["found"]:
            output.print_error(line)
