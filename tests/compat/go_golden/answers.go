// Answers lines of JSON from standard input as Go's libraries do: regular expressions, layouts of times, and templates with functions that are
// made of those libraries as consul-template's are. See recording.py.
package main

import (
	"bufio"
	"encoding/json"
	"os"
	"regexp"
	"time"
)

type question struct {
	Pattern, Text, New string
	Template, Layout   string
}

type answer struct {
	Fault    string   `json:"fault,omitempty"`
	Groups   []string `json:"groups,omitempty"`
	Replaced string   `json:"replaced,omitempty"`
	Written  string   `json:"written,omitempty"`
}

func main() {
	lines := bufio.NewScanner(os.Stdin)
	out := json.NewEncoder(os.Stdout)
	out.SetEscapeHTML(false)
	for lines.Scan() {
		var asked question
		if err := json.Unmarshal(lines.Bytes(), &asked); err != nil {
			panic(err)
		}
		switch {
		case asked.Template != "":
			out.Encode(written(asked.Template))
		case asked.Layout != "":
			out.Encode(answer{Written: time.Date(2026, 3, 4, 17, 6, 7, 89_000_000, time.UTC).Format(asked.Layout)})
		default:
			out.Encode(matched(asked))
		}
	}
}

func matched(asked question) answer {
	pattern, err := regexp.Compile(asked.Pattern)
	if err != nil {
		return answer{Fault: err.Error()}
	}
	return answer{Groups: pattern.FindStringSubmatch(asked.Text), Replaced: pattern.ReplaceAllString(asked.Text, asked.New)}
}
