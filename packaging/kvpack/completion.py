"""Generates bash and zsh completion scripts. They run kvtierctl only for the names of units, engines and nodes."""

from collections.abc import Sequence

from kvpack import verbs
from kvpack.verbs import PROGRAM, Param, Verb

# Makes typer print the candidates for COMP_WORDS and COMP_CWORD, one a line.
_COMPLETE_VARIABLE = "_KVTIERCTL_COMPLETE=complete_bash"


def render_bash_script() -> str:
    tops = _top_level_verb_names()
    name_verbs = [
        _shell_quote(" ".join(v.words)) for v in verbs.list_verbs() if any(p.is_name for p in v.arguments)
    ]
    name_options = [
        _shell_quote(" ".join((*v.words, opt)))
        for v in verbs.list_verbs()
        for p in v.options
        if p.is_name
        for opt in p.opts
    ]
    lines = [
        f"# bash completion for {PROGRAM}; written by the build from its command line",
        "_kvtierctl_names() {",
        '    local line="${COMP_WORDS[*]:0:COMP_CWORD+1}" count=$COMP_CWORD',
        '    while [[ $line == *" = "* ]]; do line=${line/ = / }; ((count--)); done  # bash splits --option=value',
        f'    mapfile -t COMPREPLY < <(env COMP_WORDS="$line" COMP_CWORD=$count {_COMPLETE_VARIABLE} \\',
        '        "${COMP_WORDS[0]}" 2>/dev/null | grep .)',
        "}",
        "_kvtierctl() {",
        "    local cur=${COMP_WORDS[COMP_CWORD]} previous=${COMP_WORDS[COMP_CWORD-1]} verb= word index",
        "    COMPREPLY=()",
        "    for ((index = 1; index < COMP_CWORD; index++)); do",
        "        word=${COMP_WORDS[index]}",
        '        case "$word" in',
        f"            {_bash_case_pattern(_value_option_spellings(verbs.global_params()))})",
        "                [[ ${COMP_WORDS[index+1]} == = ]] && ((index++)); ((index++)) ;;",
        "            -*) ;;",
        '            *) verb+="${verb:+ }$word"; [[ $verb == ' + _bash_group_pattern() + " ]] || break ;;",
        "        esac",
        "    done",
        '    case "$verb $previous" in',
        f"        {_bash_case_pattern(name_options)}) _kvtierctl_names; return ;;",
        "    esac",
        '    case "$previous" in',
        f"        {_bash_case_pattern(_file_option_spellings())})",
        '            compopt -o filenames 2>/dev/null; mapfile -t COMPREPLY < <(compgen -f -- "$cur"); return ;;',
        f"        {_bash_case_pattern(_non_file_value_option_spellings())}) return ;;",
        "    esac",
        '    case "$verb" in',
        f"        {_bash_case_pattern(name_verbs)}) [[ $cur == -* ]] || {{ _kvtierctl_names; return; }} ;;",
        "    esac",
        "    local words=",
        '    case "$verb" in',
        f'        "") words="{" ".join((*tops, *_option_spellings(verbs.global_params())))}" ;;',
    ]
    for group in _verb_group_names():
        inner = " ".join(v.words[1] for v in verbs.list_verbs() if v.words[0] == group)
        lines.append(f'        "{group}") words="{inner}" ;;')
    for verb in verbs.list_verbs():
        choices = [choice for param in verb.arguments for choice in param.choices]
        lines.append(
            f'        "{" ".join(verb.words)}") words="{" ".join((*choices, *_option_spellings(verb.options)))}" ;;'
        )
    files = "|".join(
        f'"{" ".join(v.words)}"' for v in verbs.list_verbs() if any(p.is_file for p in v.arguments)
    )
    lines += [
        "    esac",
        '    mapfile -t COMPREPLY < <(compgen -W "$words" -- "$cur")',
        '    case "$verb" in',
        f"        {files}) compopt -o filenames 2>/dev/null",
        '            mapfile -t -O "${#COMPREPLY[@]}" COMPREPLY < <(compgen -f -- "$cur") ;;',
        "    esac",
        "}",
        f"complete -F _kvtierctl {PROGRAM}",
    ]
    return "\n".join(lines) + "\n"


def render_zsh_script() -> str:
    """Returns the completion script for zsh's site-functions."""
    lines = [
        f"#compdef {PROGRAM}",
        f"# zsh completion for {PROGRAM}; written by the build from its command line",
        "_kvtierctl_names() {",
        (
            f'  compadd -- ${{(f)"$(env COMP_WORDS="$typed" COMP_CWORD=$(($#typed - 1))'
            f' {_COMPLETE_VARIABLE} $typed[1] 2>/dev/null)"}}'
        ),
        "}",
        "_kvtierctl() {",
        '  local -a typed=("${(@)words[1,CURRENT]}")',
        "  local curcontext=$curcontext state line",
        "  typeset -A opt_args",
        f"  _arguments -C {_zsh_option_specs(verbs.global_params())} '1: :->verb' '*:: :->rest'",
        "  case $state in",
        "    verb)",
        f"      local -a verbs=({' '.join(_zsh_describe_entry(t, _top_level_summary(t)) for t in _top_level_verb_names())})",
        "      _describe verb verbs ;;",
        "    rest)",
        "      case $line[1] in",
    ]
    lines += [
        f"        {v.words[0]}) _arguments {_zsh_verb_specs(v)} ;;"
        for v in verbs.list_verbs()
        if len(v.words) == 1
    ]
    for group in _verb_group_names():
        inner = [v for v in verbs.list_verbs() if v.words[0] == group]
        described = " ".join(_zsh_describe_entry(v.words[1], v.summary) for v in inner)
        lines += [
            f"        {group})",
            "          if (( CURRENT == 2 )); then",
            f"            local -a verbs=({described})",
            "            _describe verb verbs",
            "          else",
            "            shift words; (( CURRENT-- ))",
            "            case $words[1] in",
            *(f"              {v.words[1]}) _arguments {_zsh_verb_specs(v)} ;;" for v in inner),
            "            esac",
            "          fi ;;",
        ]
    lines += ["      esac ;;", "  esac", "}", '_kvtierctl "$@"']
    return "\n".join(lines) + "\n"


def _verb_group_names() -> tuple[str, ...]:
    return tuple(dict.fromkeys(v.words[0] for v in verbs.list_verbs() if len(v.words) > 1))


def _top_level_verb_names() -> tuple[str, ...]:
    return tuple(dict.fromkeys(v.words[0] for v in verbs.list_verbs()))


def _bash_group_pattern() -> str:
    return "@(" + "|".join(_verb_group_names()) + ")"


def _top_level_summary(top: str) -> str:
    """Returns a top-level verb's summary; for a group, the list of the group's verbs."""
    own = [v.summary for v in verbs.list_verbs() if v.words == (top,)]
    return own[0] if own else ", ".join(" ".join(v.words) for v in verbs.list_verbs() if v.words[0] == top)


def _option_spellings(params: Sequence[Param]) -> tuple[str, ...]:
    return tuple(opt for param in params if param.is_option for opt in param.opts)


def _value_option_spellings(params: Sequence[Param]) -> list[str]:
    return [opt for p in params if p.is_option and p.takes_value for opt in p.opts]


def _all_options() -> list[Param]:
    return [*verbs.global_params(), *(p for v in verbs.list_verbs() for p in v.options)]


def _file_option_spellings() -> list[str]:
    return _value_option_spellings([p for p in _all_options() if p.is_file])


def _non_file_value_option_spellings() -> list[str]:
    """Returns the spellings of the options with a value, except those that take a file in any verb."""
    return sorted(
        set(_value_option_spellings([p for p in _all_options() if not p.is_file]))
        - set(_file_option_spellings())
    )


def _bash_case_pattern(opts: Sequence[str]) -> str:
    """Joins the distinct words with "|", without quoting them; returns "--" for no words."""
    return "|".join(dict.fromkeys(opts)) or "--"


def _zsh_describe_entry(word: str, text: str) -> str:
    return _shell_quote(f"{word}:{text}")


def _zsh_verb_specs(verb: Verb) -> str:
    return " ".join(
        filter(None, (_zsh_option_specs(verb.options), *(_zsh_positional_spec(p) for p in verb.arguments)))
    ).strip()


def _zsh_completion_action(param: Param) -> str:
    if param.is_name:
        return "_kvtierctl_names"
    return f"({' '.join(param.choices)})" if param.choices else "_files" if param.is_file else ""


def _zsh_positional_spec(param: Param) -> str:
    action = _zsh_completion_action(param)
    return _shell_quote(f"{'*' if param.multiple else ''}:{param.metavar.lower().replace('|', ' ')}:{action}")


def _zsh_option_specs(params: Sequence[Param]) -> str:
    specs = []
    for param in params:
        if not param.is_option:
            continue
        text = param.help.replace("[", "(").replace("]", ")").replace(":", "\\:")
        value = f":{param.metavar.lower()}:{_zsh_completion_action(param)}" if param.takes_value else ""
        specs += [_shell_quote(f"{opt}[{text}]{value}") for opt in param.opts]
    return " ".join(specs)


def _shell_quote(text: str) -> str:
    return "'" + text.replace("'", "'\\''") + "'"
