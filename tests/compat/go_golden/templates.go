package main

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"regexp"
	"strconv"
	"strings"
	"text/template"

	"github.com/BurntSushi/toml"
	"github.com/Masterminds/sprig"
	"github.com/imdario/mergo"
	"golang.org/x/text/cases"
	"golang.org/x/text/language"
	"gopkg.in/yaml.v2"
)

type values = map[string]interface{}

func written(text string) answer {
	parsed, err := template.New("").Option("missingkey=zero").Funcs(functions()).Parse(text)
	if err != nil {
		return answer{Fault: err.Error()}
	}
	var out bytes.Buffer
	if err := parsed.Execute(&out, nil); err != nil {
		return answer{Fault: err.Error()}
	}
	return answer{Written: out.String()}
}

func functions() template.FuncMap {
	found := template.FuncMap{
		"parseJSON": func(text string) (found interface{}, err error) {
			err = json.Unmarshal([]byte(text), &found)
			return
		},
		"toJSON": func(value interface{}) (string, error) {
			text, err := json.Marshal(value)
			return string(text), err
		},
		"toJSONPretty": func(value interface{}) (string, error) {
			text, err := json.MarshalIndent(value, "", "  ")
			return string(text), err
		},
		"toYAML": func(value interface{}) (string, error) {
			text, err := yaml.Marshal(value)
			return strings.TrimSpace(string(text)), err
		},
		"toTOML": func(value interface{}) (string, error) {
			var out bytes.Buffer
			err := toml.NewEncoder(&out).Encode(value)
			return strings.TrimSpace(out.String()), err
		},
		"mergeMap": func(into, other values) (values, error) {
			err := mergo.Map(&into, other)
			return into, err
		},
		"mergeMapWithOverride": func(into, other values) (values, error) {
			err := mergo.Map(&into, other, mergo.WithOverride)
			return into, err
		},
		"parseFloat": func(text string) (float64, error) { return strconv.ParseFloat(text, 64) },
		"parseInt":   func(text string) (int64, error) { return strconv.ParseInt(text, 10, 64) },
		"parseBool":  strconv.ParseBool,
		"regexReplaceAll": func(pattern, text, of string) string {
			return regexp.MustCompile(pattern).ReplaceAllString(of, text)
		},
		"toTitle": func(text string) string { return cases.Title(language.Und, cases.NoLower).String(text) },
		"toUpper": strings.ToUpper,
		"split":   func(between, text string) []string { return strings.Split(text, between) },
		"join":    func(between string, texts []string) string { return strings.Join(texts, between) },
		"trim":    func(signs, text string) string { return strings.Trim(text, signs) },
		"base64Decode": func(text string) (string, error) {
			found, err := base64.StdEncoding.DecodeString(text)
			return string(found), err
		},
	}
	for name, function := range sprig.TxtFuncMap() {
		found["sprig_"+name] = function
	}
	return found
}
