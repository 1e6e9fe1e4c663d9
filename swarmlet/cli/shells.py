"""The completion scripts for bash, zsh and fish, and the format of the answers to them.

Click finds the candidates. Its own scripts are replaced, because they add a space after ``name=``,
and in bash lose the text after an ``=``.
"""

import os
from contextlib import suppress
from typing import Any, ClassVar, Final

import click
from click.shell_completion import (
    CompletionItem,
    FishComplete,
    ShellComplete,
    ZshComplete,
    split_arg_string,
)

from swarmlet.cli.tree import COMPLETING
from swarmlet.runtime import console


class BashCompletion(ShellComplete):
    """Completion for bash, which shows no descriptions and splits words at ``=`` and ``:``."""

    name: ClassVar[str] = "bash"
    source_template: ClassVar[str] = """\
%(complete_func)s() {
    local type value
    COMPREPLY=()
    while IFS=, read -r type value; do
        case $type in
            dir) compopt -o dirnames ;;
            file) compopt -o default ;;
            open) COMPREPLY+=("$value"); compopt -o nospace ;;
            plain) COMPREPLY+=("$value") ;;
        esac
    done < <(COMP_LINE="${COMP_LINE:0:COMP_POINT}" COMP_WORDBREAKS="$COMP_WORDBREAKS" \\
        %(complete_var)s=bash_complete "$1" 2>/dev/null)
}
complete -o nosort -F %(complete_func)s %(prog_name)s
"""

    def get_completion_args(self) -> tuple[list[str], str]:
        """Return the complete words before the cursor, and the partial word at the cursor."""
        line = os.environ["COMP_LINE"]
        words = split_arg_string(line)[1:]
        in_word = bool(words) and not line[-1:].isspace()
        self._partial_word = words[-1] if in_word else ""
        return (words[:-1], words[-1]) if in_word else (words, "")

    def format_completion(self, item: CompletionItem[Any]) -> str:
        """Format a candidate without the prefix that bash treats as a separate word."""
        breaks = [c for c in "=:" if c in os.environ.get("COMP_WORDBREAKS", "=:")]
        prefix_length = max(self._partial_word.rfind(c) for c in breaks) + 1 if breaks else 0
        return f"{item.type},{item.value[prefix_length:]}"


class ZshCompletion(ZshComplete):
    source_template: ClassVar[str] = """\
#compdef %(prog_name)s

%(complete_func)s() {
    local -a plain open response
    local type key descr
    response=("${(@f)$(env COMP_WORDS="${words[*]}" COMP_CWORD=$((CURRENT-1)) \\
        %(complete_var)s=zsh_complete ${words[1]} 2>/dev/null)}")
    for type key descr in ${response}; do
        [[ $descr == _ ]] || key="$key:$descr"
        case $type in
            plain) plain+=("$key") ;;
            open) open+=("$key") ;;
            dir) _path_files -/ ;;
            file) _path_files -f ;;
        esac
    done
    (( $#plain )) && _describe -V values plain -U
    (( $#open )) && _describe -V values open -U -S ''
}

if [[ $zsh_eval_context[-1] == loadautofunc ]]; then
    %(complete_func)s "$@"
else
    compdef %(complete_func)s %(prog_name)s
fi
"""

    def format_completion(self, item: CompletionItem[str]) -> str:
        """Format a candidate as three non-empty lines: type, escaped value and description."""
        value = item.value.replace("\\", "\\\\").replace(":", "\\:")
        return f"{item.type}\n{value or '_'}\n{item.help or '_'}"


class FishCompletion(FishComplete):
    """Completion for fish, with descriptions. Fish itself adds no space after an ``=``."""

    source_template: ClassVar[str] = """\
function %(complete_func)s
    for line in (env %(complete_var)s=fish_complete COMP_WORDS=(commandline -cp | string collect) \\
            COMP_CWORD=(commandline -ct | string collect) %(prog_name)s 2>/dev/null)
        set -l found (string split -m 1 "," -- $line)
        switch $found[1]
            case dir
                __fish_complete_directories $found[2]
            case file
                __fish_complete_path $found[2]
            case "*"
                echo $found[2]
        end
    end
end
complete --no-files --command %(prog_name)s --arguments "(%(complete_func)s)"
"""


SHELLS: Final[dict[str, type[ShellComplete]]] = {
    "bash": BashCompletion,
    "zsh": ZshCompletion,
    "fish": FishCompletion,
}


def completion_script(cli: click.Command, shell: str) -> str:
    return SHELLS[shell](cli, {}, "swarmlet", COMPLETING).source().rstrip()


def print_completions(cli: click.Command, instruction: str) -> None:
    """Print the candidates that a shell requested. Errors are ignored."""
    kind = SHELLS.get(instruction.partition("_")[0])
    with suppress(Exception):
        if kind is not None:
            console.echo(kind(cli, {}, "swarmlet", COMPLETING).complete())
