"""Checks that the commands of all pages mean the same on Linux and on a Mac.

A Mac has zsh, bash 3.2 and the tools of BSD. An interactive zsh with its default options differs from bash in ways that
no script shows, so this looks for the known differences in the text of the commands.
"""

import re
import subprocess
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).resolve().parents[2]
#: An indented block names no language. It has commands if it begins with one of these.
COMMANDS = r"(?:make|cargo|curl|export|git|helm|kubectl|npm|pip|pytest|python3?|source) |hack/|[A-Z_]+="
HERE_DOCUMENT = r"<<-? *(?P<quote>['\"]?)(?P<end>\w+)(?P=quote)(?P<rest>[^\n]*)\n(?P<body>.*?)^(?P=end)$"
QUOTED = r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\""""

#: The faults of text outside all quotes, each with its remedy.
UNQUOTED_FAULTS = {
    r"(?<!\S)#.*": "zsh starts no comment here, so move it into the text of the page",
    r"(?<!\S)=\w+": "zsh replaces this by the path of a program, so quote it",
    r"(?<!\S)\$\w+(?![^\s;)])": "zsh does not split a variable into words, so quote it or write the words out",
    r"(?:(?<!\S)(?=\w+=)|\bfor |\bread (?:-r )?)(?:status|path|argv|options|commands|history|prompt)\b": (
        "this variable is special in zsh, so rename it"
    ),
    r"\b(?:mapfile|readarray|declare -A)\b|\|&|&>>": "bash 3.2 lacks this",
    r"\b(?:sed -i(?!\.)|date (?:-u )?(?:-d|--date)|base64 -w|grep -\w*P|stat -c)|(?<!\S)timeout \d": (
        "the tools of a Mac lack this"
    ),
}
#: The faults of text in which the shell replaces variables, which it also does between double quotes.
EXPANDED_FAULTS = {
    r"\$\w+(?::[fgw]*[acehlqrstuAPQ&]|\[)": "zsh takes this for a modifier or an index, so write ${name}",
    r"(?<![$\[{])![^\s=(]": "an interactive shell looks this up in its history, so use single quotes",
    r"\$\{\w+[,^@]": "neither zsh nor bash 3.2 has this",
}


def shell_blocks(page: str) -> Iterator[str]:
    """Of a block that also shows output, this yields only the commands after the prompt."""
    fence = re.compile(r"^ *```([^\n]*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
    for language, text in fence.findall(page):
        if language in ("bash", "sh", "shell"):
            yield textwrap.dedent(text)
        else:
            yield from re.findall(r"^ *\$ (.*)", text, re.MULTILINE)
    for text in re.findall(rf"\n\n( {{4,}}(?:{COMMANDS}).*\n(?: {{4}}.*\n)*)", fence.sub("", page)):
        yield textwrap.dedent(text)


def unmatched_patterns(unquoted: str) -> Iterator[str]:
    """The words that zsh takes for patterns of file names, and that match no file of the repository."""
    without_variables = re.sub(r"\$[?*]|\$\{.*?\}|\$\(\(.*?\)\)", "", unquoted)
    for word in without_variables.split():
        is_pattern = re.search(r"[*?[]", word) and word not in ("[", "[[", "*)")
        if is_pattern and (word.startswith("/") or not any(REPOSITORY.glob(word))):
            yield word


def faults(block: str) -> list[str]:
    commands = re.sub(
        HERE_DOCUMENT,
        lambda found: found["rest"] if found["quote"] else f'{found["rest"]} "{found["body"].replace(chr(34), "")}"',
        block,
        flags=re.MULTILINE | re.DOTALL,
    )
    # Comments go first, because an apostrophe in one would seem to begin a quotation.
    unquoted = re.sub(rf"((?<!\S)#.*)|{QUOTED}", lambda found: found[1] or "_", commands)
    expanded = re.sub(QUOTED, lambda found: found[0] if found[0].startswith('"') else "_", commands)
    found = [
        f"{fault}: {remedy}"
        for text, remedies in [(unquoted, UNQUOTED_FAULTS), (expanded, EXPANDED_FAULTS)]
        for pattern, remedy in remedies.items()
        for fault in re.findall(pattern, text)
    ]
    found += [
        f"{word}: zsh refuses a pattern that matches no file, so quote it" for word in unmatched_patterns(unquoted)
    ]
    return found


@pytest.mark.parametrize(
    "command",
    [
        "kubectl get proxies   # fails",
        "# Don't forget this.\nkubectl get proxies -l 'a'",
        "pip install ./clients/python[scrapy]",
        "kubectl get proxies -o jsonpath={.items[*].metadata.name}",
        "curl https://shop.example.com/?page=2",
        "echo =ls",
        'flags="-n crawlers"; kubectl get proxies $flags',
        "status=$(curl https://shop.example.com/)",
        "for path in a b; do echo; done",
        'docker push "$image:latest"',
        "cat <<END\nimage: $image:latest\nEND",
        'echo "$names[1]"',
        'curl -u "me:pass!word" https://shop.example.com/',
        'echo "${name,,}"',
        "mapfile -t lines",
        "sed -i s/a/b/ file",
        "echo $(date -d '7 days ago' +%s)",
    ],
)
def test_each_known_difference_is_found(command: str) -> None:
    assert len(faults(command)) == 1, faults(command)


@pytest.mark.parametrize(
    "command",
    [
        "pip install './clients/python[scrapy]' \"git+$URL#subdirectory=clients/python\"",
        "kubectl apply -f - <<'END'\n# A comment\nverbs: [*]\nimage: $image:latest!\nEND",
        "kubectl apply -f - <<END\nports: [$port]   # A comment\nEND",
        'curl -x "http://$account:x@127.0.0.1:3128" --cacert $folder/ca.crt & kill $!',
        '[ -n "$(bound)" ] || echo $?',
        "cp config/crd/*.yaml folder",
        "kubectl get proxyleases --field-selector status.phase=Bound --timeout 1m",
    ],
)
def test_what_works_everywhere_is_accepted(command: str) -> None:
    assert faults(command) == []


def test_all_forms_of_blocks_are_found() -> None:
    page = "1. Run\n\n   ```sh\n   a\n   ```\n\n```console\n$ b\noutput\n```\n\n```yaml\nc\n```\n\n    make d\n    e\n"
    assert list(shell_blocks(page)) == ["a\n", "b", "make d\ne\n"]


def test_the_commands_of_all_pages_can_be_pasted_on_a_mac() -> None:
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.md"]
    pages = subprocess.check_output(command, cwd=REPOSITORY, text=True).splitlines()
    blocks = [(page, block) for page in pages for block in shell_blocks((REPOSITORY / page).read_text())]
    assert blocks
    found = [f"{page}: {fault}" for page, block in blocks for fault in faults(block)]
    assert not found, "\n".join(found)
