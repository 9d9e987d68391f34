"""Writes the reference page of all flags, by parsing the `--help` that clap prints for each program.

A help has a description, the usage, and then entries like this one:

      --drift-poll <DURATION>
          How often a running instance is compared with its Proxy

          [default: 60s]
"""

import json
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

from reference_common import NOTICE, REPOSITORY, links, prose, run, sentence, table

# These programs have no flags for users.
HELPERS = {"crdgen", "schemas", "kubectl_complete-px"}


def flag_row(name: str, text: str) -> list[str]:
    """Returns a flag's row with its name, default and meaning. `text` is what clap's long help has below the name."""
    # clap lists possible values that have explanations as lines of `- NAME: TEXT`. They become one sentence,
    # "Values: `NAME`: TEXT; `NAME`: TEXT".
    text = re.sub(r"^ +- ([\w-]+):", r"; `\1`:", text, flags=re.MULTILINE)
    text = " ".join(text.split()).replace(" ; `", "; `").replace("Possible values:;", "Values:")
    # clap ends the text with notes such as `[default: 5]` and `[env: NAME=]`.
    notes = dict(re.findall(r"\[(default|env|possible values): (.*?)\](?= \[|$)", text))
    meaning = re.sub(r" ?\[(default|env|possible values): .*?\](?= \[|$)", "", text)
    sentences = [prose(part.strip()).removesuffix(".") + "." for part in re.split(r" (?=Values:)", meaning) if part]
    if "possible values" in notes:
        sentences.append("One of " + ", ".join(f"`{value}`" for value in notes["possible values"].split(", ")) + ".")
    if "env" in notes:
        sentences.append(f"Also read from `${notes['env'].removesuffix('=')}`.")
    return [f"`{name}`", f"`{notes['default']}`" if notes.get("default") else "", " ".join(sentences)]


def flag_rows(help_text: str) -> list[list[str]]:
    """Returns a row for each flag and argument in the part of a `--help` that follows the usage."""
    # A flag is indented by up to six spaces. Its text follows on the same line, or below with more indentation.
    entries = re.findall(r"^ {2,6}([-<\[]\S*(?: \S+)*)((?: {2}.*)?\n(?: {8}.*\n|\n)*)", help_text, re.MULTILINE)
    return [flag_row(name, text) for name, text in entries if not name.endswith(("--help", "--version"))]


def subcommand_names(help_text: str) -> list[str]:
    """Returns the names that a `--help` lists under "Commands:", except `help`."""
    listed = help_text.partition("Commands:\n")[2].partition("\n\n")[0]
    return re.findall(r"^  (?!help\b)([\w-]+)", listed, re.MULTILINE)


def commands(program: Path, *words: str) -> Iterator[tuple[str, str]]:
    """Yields the title and the Markdown for a command and for each of its subcommands, made from their `--help`."""
    about, _, rest = run(program, *words, "--help").partition("Usage: ")
    usage, _, rest = rest.partition("\n\n")
    rows = flag_rows(rest)
    name = program.name.replace("-", " ") if program.name.startswith("kubectl-") else program.name
    usage = "\n".join(line.strip() for line in usage.splitlines())
    parts = [sentence(prose(about.partition("\n\n")[0])), f"```text\n{usage}\n```"]
    if rows:
        parts.append(table(["flag", "default", "meaning"], rows))
    yield " ".join([name, *words]), "\n\n".join(parts)
    for command in subcommand_names(rest):
        yield from commands(program, *words, command)


def program_names() -> list[str]:
    """The programs of the workspace, without those of the tests."""
    cargo = [os.environ.get("CARGO", "cargo"), "metadata", "--no-deps", "--offline", "--format-version=1"]
    packages = json.loads(subprocess.check_output(cargo, cwd=REPOSITORY))["packages"]
    targets = [target for package in packages for target in package["targets"] if target["kind"] == ["bin"]]
    names = {
        target["name"] for target in targets if not Path(target["src_path"]).is_relative_to(REPOSITORY / "testing")
    }
    return sorted(names - HELPERS)


def flags_page(programs: Path) -> str:
    found = [list(commands(programs / name)) for name in program_names()]
    titles = []
    sections = []
    for main_command, *subcommands in found:
        title, text = main_command
        titles.append(title)
        sections += [f"## {title}", text]
        for subtitle, subtext in subcommands:
            sections += [f"### {subtitle}", subtext]
    parts = ["# Flags", NOTICE, "`--help` has the same, and examples.", links(titles), *sections]
    # The help of the plugins leaves out the global flags. They are those that shell completion offers in addition.
    plugin = programs / "kubectl-px"
    shown = run(plugin, "why", "--help")
    offered = re.findall(r"^(--[\w-]+)\t(.*)", run(plugin, "__complete", "why", "--"), re.MULTILINE)
    rows = [[f"`{flag}`", sentence(prose(text))] for flag, text in offered if not re.search(rf" {flag}\s", shown)]
    parts += ["## Global flags of the plugins", "They mean the same as in kubectl.", table(["flag", "meaning"], rows)]
    return "\n\n".join(parts) + "\n"
