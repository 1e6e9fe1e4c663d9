"""``--format`` templates: what they print for an object, and which ones are rejected."""

import json

import pytest
from swarmlet.cli.common.template import FormatTemplate
from swarmlet.cli.errors import BadValue
from swarmlet.model.templates import RESULT

LABELS = {"zone": "a", "my-team": "shop", "a.b": "dotted"}
DATA = {"Name": "web", "Port": 8080, "Args": ["x", "y"], "Env": None, "Labels": LABELS}


@pytest.mark.parametrize(
    ("source", "output"),
    [
        ("{{.Labels.zone}} {{.Labels.my-team}} <{{.Labels.none}}> {{.Port}}", "a shop <> 8080"),
        ("{{.Args}} <{{.Env}}> {{json .Name}}", '["x", "y"] <> "web"'),
        ('{{join .Args ","}} {{.Args | join ","}}', "x,y x,y"),
        ("{{join .Args ,}} {{.Args|join - }}", "x,y x-y"),
        ('{{join .Name ","}} <{{join .Env ","}}> {{join "-" .Name .Port}}', "web <> web-8080"),
        ('{{truncate .Port 2}} {{.Port | truncate 2}} {{truncate .Name "2"}}', "80 80 we"),
        ("{{upper .Name | lower}} {{-.Name-}} {{- .Name}}", "web webweb"),
        (r'{{join .Args "\n"}}\t{{"\u00e9"}}', "x\ny\té"),
        ('{{index .Labels "a.b"}} {{index . "Args" 1}} <{{index .Env "a"}}>', "dotted y <>"),
        ('{{printf "%s:%d %v" .Name .Port .Args}}', "web:8080 [x y]"),
        ('{{if eq .Name "db"}}a{{else if and .Args (not .Env)}}b{{end}}', "b"),
        ('{{if .Update.State}}a{{else}}b{{end}} {{or .Update "none"}}', "b none"),
    ],
)  # fmt: skip
def test_template_prints_fields_through_functions_and_conditions(source, output):
    assert FormatTemplate(source).render(DATA) == output


def test_json_prints_objects_above_the_size_limit_of_spec_templates():
    config = {"Data": "x" * 2 * RESULT}
    assert json.loads(FormatTemplate("{{json . | lower}}").render(config))["data"] == config["Data"]


@pytest.mark.parametrize("source", ["{{.Name}}", "{{print .Name}}", '{{or "" .Name}}'])
def test_values_cannot_print_control_characters(source):
    assert FormatTemplate(f"\x1b[1m{source}").render({"Name": "a\x1bb"}) == "\x1b[1ma b"


@pytest.mark.parametrize(
    "source",
    [
        *("plain", "{{", "{{.Name", "{{range .Args}}x{{end}}", r'{{"\q"}}', "{{join .Args}}"),
        *("{{truncate .Name x}}", "{{truncate .Name -1}}", "{{index .Args 2}}", "{{.Name.First}}"),
    ],
)
def test_invalid_template_is_a_usage_error(source):
    with pytest.raises(BadValue, match="--format does not understand"):
        FormatTemplate(source).render(DATA)


@pytest.mark.parametrize("source", ["{{.Nmae}}", "{{json .Nmae}}", '{{eq .Nmae "web"}}'])
def test_misspelled_field_is_an_error_that_lists_the_fields(source):
    with pytest.raises(BadValue) as caught:
        FormatTemplate(source).render(DATA)
    assert caught.value.why == "the fields are Args, Env, Labels, Name, Port"
