"""Keep the line break after a Jinja comment that ends a line with output.

`trim_blocks` removes the line break after every comment, which would join these lines:

    # generated {# by coordctl #}
    deny all
"""

import re

from jinja2.ext import Extension


class CommentLineBreaks(Extension):
    """Closes such a comment with `+#}`, which is Jinja's own way to keep the line break."""

    def preprocess(self, source: str, name: str | None, filename: str | None = None) -> str:
        lines = re.split("\r\n?|\n", source)
        output_line = 0  # the last line with output; a comment or tag of several lines continues it
        for number, kind, text in self.environment.lex(source, name, filename):
            if kind == "data":
                output_line = number + text.rstrip().count("\n") if text.strip() else output_line
            elif kind == "variable_end":
                output_line = number
            elif kind == "comment_end" and text == "#}\n" and number == output_line:
                lines[number - 1] = lines[number - 1].removesuffix("#}") + " +#}"
            elif number == output_line and not kind.endswith("_end"):
                output_line += text.count("\n")
        return "\n".join(lines)
