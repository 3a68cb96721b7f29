"""Change how typer reads a command line, with nouns such as `kv` and their verbs.

- A noun without a verb does what its verb `list` does. If it has none, its help is shown.
- `help` and `version` may follow any noun. The options that all commands share may follow any word.
- A long option may begin with one dash, as in Consul's commands: `-recurse`.
- In `coordctl lock NAME COMMAND …`, all options after COMMAND are those of that program.
- An empty value, a repeated option and an option without its value are errors.
- For an unknown command, the error names the one that is meant, if `suggestions.py` knows it.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from typing import Any

import typer
from typer.core import TyperArgument, TyperGroup, TyperOption

from coordd.processes.advice import command_line, shell_command
from coordd_cli.core.call import SHARED, Call, command
from coordd_cli.core.parsing import suggestions, typer_click
from coordd_cli.core.parsing.conversion import convert_without_pydantic
from coordd_cli.core.parsing.empty_values import refuse_empty_value
from coordd_cli.core.parsing.repeated_options import collecting_all_values, refuse_repeated_options
from coordd_cli.core.parsing.values import in_range

_MAXIMA = ("rows", "limit", "keep")
"""Options for which a huge count means "all", and is not refused."""
_EVERYWHERE = ("help", "version")
_LISTING = ("list", "list-peers")
_TYPE_NAMES = {str: "TEXT", int: "INTEGER"}
_BEFORE_SEPARATOR = "coordd.arguments_before_separator"
_SEPARATOR_OMITTED = "coordd.separator_omitted"


def noun(help: str = "") -> typer.Typer:
    """Declare a command with subcommands. The help of a top-level one is in `index.py`."""
    made = typer.Typer(cls=Noun, invoke_without_command=True, help=help)
    made.callback()(without_verb)
    return made


class Noun(TyperGroup):
    """A command that has commands of its own, such as `kv`."""

    def get_command(self, ctx: typer_click.Context, cmd_name: str) -> typer_click.Command | None:
        root = ctx.find_root()
        if cmd_name in _EVERYWHERE and isinstance(root.command, Noun) and root.command is not self:
            return root.command.get_command(root, cmd_name)
        return self.commands[cmd_name] if cmd_name in self.commands else None

    def list_commands(self, ctx: typer_click.Context) -> list[str]:
        return list(self.commands)  # typer's method would build them

    def resolve_command(
        self, ctx: typer_click.Context, args: list[str]
    ) -> tuple[str | None, typer_click.Command | None, list[str]]:
        if not ctx.resilient_parsing and self.get_command(ctx, args[0]) is None:
            verbs = self.list_commands(ctx)
            visible = [name for names in self.headings(ctx).values() for name in names]
            hint = suggestions.command_for(_words(ctx), args, visible)
            # click names a verb that is spelt alike. In `services wait web`, the first word is no name to list.
            if not hint and not get_close_matches(args[0], verbs) and not suggestions.has_further_argument(args):
                hint = self._as_listing(ctx, args[0])
            if hint:
                ctx.fail(hint)
        return super().resolve_command(ctx, args)

    def _as_listing(self, ctx: typer_click.Context, name: str) -> str:
        """Return a suggestion for `coordctl services web`, or "" if there is nothing to list here."""
        verb = next((each for each in _LISTING if each in self.list_commands(ctx)), None)
        listing = verb and self.get_command(ctx, verb)
        if not listing:
            return ""
        takes_name = any(isinstance(param, TyperArgument) for param in listing.params)
        line = shell_command("coordctl {} {} {}", _words(ctx), verb, [name] if takes_name else [])
        return f"There is no command '{name}'. Use: {line}"

    def headings(self, ctx: typer_click.Context) -> Mapping[str, Iterable[str]]:
        """Return the commands as the help lists them, by their headings. A verb's heading is its `rich_help_panel`."""
        headings: dict[str, list[str]] = {}
        for name, verb in self.commands.items():
            if not verb.hidden:
                headings.setdefault(getattr(verb, "rich_help_panel", None) or "Commands", []).append(name)
        return headings

    def format_commands(self, ctx: typer_click.Context, formatter: typer_click.HelpFormatter) -> None:
        """List the commands with whole sentences. click would cut them to one line."""
        width = max(map(len, self.commands))
        for heading, names in self.headings(ctx).items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), _first_sentence(self.help_of(name))) for name in names])

    def help_of(self, name: str) -> str:
        """Return the help of a subcommand, or at least its first paragraph."""
        return self.commands[name].help or ""


def show_help(context: typer_click.Context, words: Sequence[str]) -> None:
    for word in words:
        if not isinstance(context.command, TyperGroup):
            break
        name, subcommand, _ = context.command.resolve_command(context, [word])
        if subcommand is not None:
            context = typer_click.Context(subcommand, info_name=name, parent=context)
    typer.echo(context.get_help())


def _listing(ctx: typer_click.Context) -> typer_click.Command | None:
    """Return the verb that a noun runs by default, or None if there is none."""
    if not isinstance(ctx.command, TyperGroup):
        return None
    return next(filter(None, (ctx.command.get_command(ctx, name) for name in _LISTING)), None)


def _as_listing_option(ctx: typer_click.Context, typed: str) -> str:
    """Return a suggestion for `coordctl checks --status`, or "" if the noun's listing has no such option."""
    listing, name = _listing(ctx), f"--{typed.lstrip('-')}"
    if listing is None or not any(name in param.opts for param in listing.params):
        return ""
    return f"Use: {command_line(['coordctl', *_words(ctx), listing.name or '', name])}"


@command
def without_verb(call: Call) -> None:
    context = typer_click.get_current_context()
    listing = _listing(context)
    if listing is None:
        typer.echo(context.get_help())
        raise typer.Exit(2)
    with listing.make_context(listing.name, [], parent=context) as inner:
        listing.invoke(inner)


def complete(command: typer_click.Command) -> None:
    """Apply this module's rules to a command, but not to its subcommands."""
    if isinstance(command, TyperGroup):
        if command.invoke_without_command:
            command.subcommand_metavar = "[COMMAND] [ARGS]..."
        for parameter in command.params:
            if isinstance(parameter, TyperOption) and parameter.name in SHARED:
                parameter.hidden = True
    else:
        _leave_out_shared(command)
    for parameter in command.params:
        _bound_number(parameter)
    _refuse_timeout_meant_as_wait(command)
    explain_options(command)


def _bound_number(parameter: typer_click.Parameter) -> None:
    """Refuse NaN, infinity and huge numbers, which would be accepted even in a range."""
    convert = parameter.process_value

    def bounded(ctx: typer_click.Context, value: object) -> object:
        number = convert(ctx, value)
        if isinstance(number, int) and parameter.name in _MAXIMA:
            number = min(number, 2**63 - 1)
        return in_range(number) if isinstance(number, int | float) else number

    parameter.process_value = bounded  # type: ignore[method-assign]


def _leave_out_shared(command: typer_click.Command) -> None:
    """Omit the shared options from a command's help; `coordctl --help` lists them. Unlike hidden
    options, they are still completed by the shell."""
    for parameter in command.params:
        if isinstance(parameter, TyperOption) and parameter.name in SHARED:
            (declared,) = SHARED[parameter.name].__metadata__
            if parameter.help == declared.help:  # and not an option of its own with the same name
                parameter.get_help_record = lambda ctx: None  # type: ignore[method-assign]
    command.epilog = "Options of all commands, such as --output json: coordctl --help"


def _spellings(option: TyperOption, ctx: typer_click.Context) -> list[str]:
    """Return the accepted names of an option, with two dashes or one."""
    names = option.opts
    declared = {name for parameter in ctx.command.params for name in parameter.opts}  # such as -prefix of `kv import`
    return [*names, *(name[1:] for name in names if name.startswith("--") and name[1:] not in declared)]


def _accept_all_spellings(option: TyperOption) -> None:
    """Make the parser accept all spellings of an option. Help and errors show only the current name."""
    add = option.add_to_parser

    def add_both(parser: Any, ctx: typer_click.Context) -> None:
        shown = option.opts
        option.opts = _spellings(option, ctx)
        try:
            add(parser, ctx)
        finally:
            option.opts = shown

    option.add_to_parser = add_both  # type: ignore[method-assign]


def explain_options(command: typer_click.Command) -> None:
    """Name and convert parameters, accept long options with one dash, and refuse likely mistakes with a suggestion."""
    for parameter in command.params:
        assert isinstance(parameter, TyperArgument | TyperOption)
        convert_without_pydantic(parameter)
        refuse_empty_value(parameter)
        if isinstance(parameter, TyperOption):
            _accept_all_spellings(parameter)
            _name_value(parameter)
        else:
            _name_argument(parameter)
    _validate_in_parser(command)
    parse = command.parse_args
    takes_index = any(param.name == "cas" for param in command.params)

    def parse_args(ctx: typer_click.Context, args: list[str]) -> list[str]:
        if help_option := command.get_help_option(ctx):
            help_option.default = False  # typer would import pydantic to convert its own default, None
        args = suggestions.with_index(args) if takes_index else args
        given, args = args, _with_program_apart(ctx, args)
        ctx.meta[_SEPARATOR_OMITTED] = args != given
        ctx.meta[_BEFORE_SEPARATOR] = len([*_positional_indexes(ctx, args)])
        typed = list(args)
        if not isinstance(command, TyperGroup) and (hint := suggestions.about_server(typed, _words(ctx))):
            ctx.fail(hint)
        try:
            return parse(ctx, args)
        except typer_click.UsageError as error:
            if not isinstance(command, TyperGroup) and (hint := suggestions.command_for(_words(ctx), typed, ())):
                ctx.fail(hint)  # extra words after a command that has no subcommands
            if not isinstance(error, typer_click.NoSuchOption):
                raise
            # For -recurse, click names only -r.
            name = error.option_name
            whole = next((word for word in typed if word.startswith(name) or _holds(word, name)), name)
            shown = whole.partition("=")[0]
            hint = _as_listing_option(ctx, shown) or suggestions.option_for(shown, _words(ctx))
            arguments = [param.name.upper() for param in command.params if isinstance(param, TyperArgument)]
            is_value = not suggestions.is_like_option(whole) or arguments[-1:] == ["VALUE"]
            if not hint and arguments and is_value and not whole.startswith("--"):
                line = shell_command("coordctl {} {} -- {}", _words(ctx), arguments[:-1], whole)
                hint = f"Put -- before a value that begins with -, as in: {line}"
            sentences = (f"No such option: {shown}.", hint, _did_you_mean(error.possibilities or ()))
            raise typer_click.NoSuchOption(shown, " ".join(filter(None, sentences)), ctx=ctx) from None

    command.parse_args = parse_args  # type: ignore[method-assign]


def _did_you_mean(options: Sequence[str]) -> str:
    """Suggest similar options in the words that typer uses for similar commands."""
    return f"Did you mean {', '.join(map(repr, sorted(options)))}?" if options else ""


def _refuse_timeout_meant_as_wait(command: typer_click.Command) -> None:
    """Refuse a unit in --timeout if the command has --wait and it is not given. Otherwise Consul's
    `lock -timeout=2s` would wait forever."""
    parameters = {parameter.name: parameter for parameter in command.params}
    if not {"wait", "timeout_s"} <= parameters.keys():
        return
    handle = parameters["timeout_s"].handle_parse_result

    def checked(ctx: typer_click.Context, opts: Mapping[str, Any], args: list[str]) -> tuple[Any, list[str]]:
        if opts.get("timeout_s", "")[-1:].isalpha() and "wait" not in opts and not ctx.resilient_parsing:
            ctx.fail(
                "--timeout is for each request; if you mean that, give it as a number of seconds. "
                "To limit the wait, use: --wait DURATION"
            )
        return handle(ctx, opts, args)

    parameters["timeout_s"].handle_parse_result = checked  # type: ignore[method-assign]


def arguments_before_separator() -> int:
    """Return how many positional arguments of the running command precede `--`."""
    return int(typer_click.get_current_context().meta[_BEFORE_SEPARATOR])


def is_separator_omitted() -> bool:
    """Return whether the running command was given a program without `--` before it."""
    return bool(typer_click.get_current_context().meta[_SEPARATOR_OMITTED])


def _tokens(ctx: typer_click.Context, args: Sequence[str]) -> Iterator[tuple[int, bool]]:
    """Yield the positions of the words before `--` that are no options, each with whether it is the value of the
    preceding option."""
    options = [option for option in ctx.command.params if isinstance(option, TyperOption)]
    with_value = {
        name for option in options if not (option.is_flag or option.count) for name in _spellings(option, ctx)
    }
    words = iter(enumerate(args))
    for position, word in words:
        if word == "--":
            return
        if word in with_value:
            if next(words, None):
                yield position + 1, True
        elif word == "-" or not word.startswith("-"):
            yield position, False


def _positional_indexes(ctx: typer_click.Context, args: Sequence[str]) -> Iterator[int]:
    """Yield the positions of the words before `--` that are neither options nor values of options."""
    return (position for position, is_value in _tokens(ctx, args) if not is_value)


def _validate_in_parser(command: typer_click.Command) -> None:
    """Refuse missing values and repeated options. The checks are in the parser, because a command's class may first
    add the value of an option that also works as a flag."""
    make = command.make_parser
    options = [
        param for param in command.params if isinstance(param, TyperOption) and not (param.is_flag or param.count)
    ]

    def make_parser(ctx: typer_click.Context) -> Any:
        with collecting_all_values(options):
            parser: Any = make(ctx)
        parse = parser.parse_args

        def parse_args(args: list[str]) -> Any:
            if not ctx.resilient_parsing:
                _require_values(ctx, args)
            parsed, rest, order = parse(args)
            refuse_repeated_options(ctx, options, parsed)
            return parsed, rest, order

        parser.parse_args = parse_args
        return parser

    command.make_parser = make_parser  # type: ignore[method-assign]


def _require_values(ctx: typer_click.Context, args: Sequence[str]) -> None:
    """Fail if an option would take `--` or another option as its value, as in `--purpose $UNSET --shared`."""
    options = [option for option in ctx.command.params if isinstance(option, TyperOption)]
    names = {*ctx.help_option_names, *(name for option in options for name in _spellings(option, ctx))}
    for position, is_value in _tokens(ctx, args):
        if not is_value and isinstance(ctx.command, TyperGroup):
            return  # the subcommand's parser reads the rest
        taken = args[position].partition("=")[0]  # the rest may be a secret
        if is_value and (args[position] == "--" or taken in names):
            option = args[position - 1]
            ctx.fail(
                f"{option} has no value before {taken}: is a variable not set? "
                f"For a value that looks like an option, write {option}=VALUE."
            )


def _with_program_apart(ctx: typer_click.Context, args: list[str]) -> list[str]:
    """Insert `--` before the program that the command is to run, if it is missing."""
    arguments = [param for param in ctx.command.params if isinstance(param, TyperArgument)]
    if not arguments or not (arguments[-1].metavar or "").lstrip("[").startswith("-- "):
        return args
    program = [*_positional_indexes(ctx, args)][len(arguments) - 1 :]
    return [*args[: program[0]], "--", *args[program[0] :]] if program else args


def _holds(word: str, name: str) -> bool:
    """Return whether click parsed a word such as `-http-addr` as a group of short options."""
    return word[:1] == "-" != word[1:2] and len(name) == 2 and name[1] in word


def _name_value(option: TyperOption) -> None:
    """Show the value of an option as TEXT or PATH, as the manual does. typer would show <str> or <path>."""

    def display_type(ctx: typer_click.Context) -> str:
        declared = option.type_descriptor
        if declared.choices:
            return f"[{'|'.join(declared.choices)}]"
        name = _TYPE_NAMES.get(declared.item_type) or declared.item_type.__name__.upper()
        return f"{name} RANGE" if declared.is_ranged else name

    option.display_type = display_type  # type: ignore[method-assign]


def _name_argument(argument: TyperArgument) -> None:
    """Show an argument as NAME, as the manual does. typer would show {name} and its type."""
    name = argument.metavar or argument.name.upper()
    shown = name if argument.required or name.startswith("[") else f"[{name}]"
    if not argument.metavar and (choices := argument.type_descriptor.choices):
        shown += (":{{{}}}" if argument.required else ":[{}]").format("|".join(choices))
    argument.metavar = shown if argument.metavar or argument.nargs == 1 else f"{shown}..."
    argument.get_usage_pieces = lambda ctx: [argument.metavar or ""]  # type: ignore[method-assign]
    argument.display_type = lambda ctx: ""  # type: ignore[method-assign]


def _words(context: typer_click.Context | None) -> list[str]:
    """Return the words after the program's name that lead to this command, such as `["kv", "get"]`."""
    return [*_words(context.parent), context.info_name or ""] if context is not None and context.parent else []


def _first_sentence(help: str) -> str:
    """Return the first sentence of a help text, without any trailing example."""
    text, example, _ = " ".join(help.split("\n\n")[0].split()).partition(": coordctl ")
    if example:
        return f"{text}."
    end = text.find(". ")
    return text if end < 0 else text[: end + 1]
