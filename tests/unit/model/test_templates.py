"""Templates are parsed and rendered as in Go; errors have a line and a column."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.model.specs import ContainerSpec, Driver, Mount, Platform, VolumeOptions
from swarmlet.model.template_expansion import TemplateContext, expand_spec, has_templates
from swarmlet.model.templates import LOOKUPS, RESULT, BadTemplate, Template, TemplateScope

CONTEXT = TemplateContext(
    service_id="sid",
    service_name="web",
    labels={"tier": "front", "a.b": "dotted"},
    node_id="nid",
    hostname="h1",
    platform=Platform(architecture="x86_64", os="linux"),
    task_id="tid",
    task_name="web.3.tid",
    slot=3,
)

SCOPE = TemplateScope(
    CONTEXT.fields,
    {
        "env": lambda name: {"A": "1"}.get(name, ""),
        "secret": {"key": "s3cret"}.get,
        "config": {"conf": "x = 1"}.get,
    },
)


def render(text: str) -> str:
    return Template(text, LOOKUPS).render(SCOPE)


@pytest.mark.parametrize(
    ("text", "result"),
    [
        ("", ""),
        ("plain } text }}", "plain } text }}"),
        ("{{.Service.ID}} {{ .Service.Name }}", "sid web"),
        ("{{.Node.ID}}/{{.Node.Hostname}}", "nid/h1"),
        ("{{.Node.Platform.OS}}-{{.Node.Platform.Architecture}}", "linux-x86_64"),
        ("{{.Task.ID}} {{.Task.Name}} {{.Task.Slot}}", "tid web.3.tid 3"),
        ("{{.Service.Labels.tier}}", "front"),
        ('{{index .Service.Labels "a.b"}}', "dotted"),
        ('<{{index .Service.Labels "none"}}>', "<>"),
        ("{{.Service.Labels}}", "map[a.b:dotted tier:front]"),
        ('{{env "A"}}{{env "NONE"}}', "1"),
        ('{{secret "key"}} {{config "conf"}}', "s3cret x = 1"),
        ('{{"a\\n\\"b\\" }}"}}', 'a\n"b" }}'),
        ("{{`raw \\n`}}", "raw \\n"),
        ("{{42}} {{-7}} {{true}}", "42 -7 true"),
        ('{{"{{"}}.Name}}', "{{.Name}}"),
        ('{{join "-" .Service.Name .Task.Slot}}', "web-3"),
        ('{{printf "%s:%d %v%%" "a" 5 true}}', "a:5 true%"),
        ("{{print 1 2 `a` 3}}", "1 2a3"),
        ('{{"b" | print "a"}}', "ab"),
        ('{{.Service.Name | join "/" "x" | printf "<%s>"}}', "<x/web>"),
        ('{{(printf "%s" (env "A"))}}', "1"),
        ('{{secret (printf "%s" "key")}}', "s3cret"),
        ('{{if eq .Node.Hostname "h1"}}yes{{else}}no{{end}}', "yes"),
        ('{{if ne .Node.Hostname "h1"}}yes{{else}}no{{end}}', "no"),
        ('{{if env "NONE"}}a{{else if not (env "A")}}b{{else}}c{{end}}', "c"),
        ('{{if env "NONE"}}a{{else if env "A"}}b{{end}}', "b"),
        ("{{if true}}{{if false}}a{{end}}b{{end}}c", "bc"),
        ('{{if and "a" ""}}x{{end}}{{or "" "y"}}', "y"),
        ('{{eq 1 2 1}} {{eq "1" 1}}', "true false"),
        ("a \n {{- 1 -}} \t\n b", "a1b"),
        ("a{{- /* a\ncomment */ -}} b{{/* another */}}c", "abc"),
        ("a {{-1}}", "a -1"),
    ],
)
def test_templates_render_as_in_go(text, result):
    assert render(text) == result


@pytest.mark.parametrize(
    ("text", "place", "reason"),
    [
        ("a\n  {{", "line 2, column 5", "the closing }} is missing"),
        ("{{ .Service.Name", "line 1, column 3", "the closing }} is missing"),
        ("{{ range .Service.Labels }}", "line 1, column 4", "there is no such function;"),
        ("{{ $x }}", "line 1, column 4", "this is not supported in templates"),
        (
            "{{ .Secret }}",
            "line 1, column 4",
            "there is no such field; the fields are .Node.Hostname,",
        ),
        ("{{ .Service }}", "line 1, column 4", "there is no such field"),
        ("{{ .Service.Labels.a.b }}", "line 1, column 4", "there is no such field"),
        ("{{ lower `a` }}", "line 1, column 4", "here are and, config, env, eq, index, join, ne,"),
        ("{{ end }}", "line 1, column 4", "there is no if to which this belongs"),
        ("{{ else }}", "line 1, column 4", "there is no if to which this belongs"),
        ("{{ if true }}", "line 1, column 4", "the end of this if is missing"),
        (
            "{{ if true }}{{ else }}{{ else }}{{ end }}",
            "line 1, column 4",
            "the end of this if is missing",
        ),
        ("{{ if true }}{{ end 1 }}", "line 1, column 21", "nothing can follow this"),
        ("{{ if }}{{ end }}", "line 1, column 4", "a value is needed"),
        ("{{ `a` | }}", "line 1, column 4", "nothing follows the last |"),
        ("{{ | print }}", "line 1, column 4", "a value is needed"),
        ("{{ `a` | `b` }}", "line 1, column 10", "only functions accept a piped value"),
        ("{{ `a` `b` }}", "line 1, column 8", "only functions take arguments"),
        ("{{ (print }}", "line 1, column 4", "this parenthesis is not closed"),
        ("{{ print ) }}", "line 1, column 10", "this parenthesis was not opened"),
        ("{{ print env }}", "line 1, column 10", "needs parentheses"),
        ("{{ env }}", "line 1, column 4", "env takes one argument"),
        (r'{{ "\q" }}', "line 1, column 4", "only the escapes"),
        ("{{" + "(" * 30 + "1" + ")" * 30 + "}}", "line 1, column 23", "too many levels"),
        ("{{if true}}" * 21 + "{{end}}" * 21, "line 1, column 223", "more than 20 levels"),
    ],
)
def test_a_template_syntax_error_is_reported_with_line_and_column(text, place, reason):
    with pytest.raises(BadTemplate) as refusal:
        Template(text, LOOKUPS)
    assert str(refusal.value).startswith(f"template, {place}: ")
    assert reason in str(refusal.value)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("{{ .Service.Labels.none }}", "the service has no such label"),
        ('{{ secret "none" }}', "the task has no secret with this target"),
        ("{{ config 1 }}", "the task has no config with this target"),
        ('{{ index "a" "b" }}', "index cannot take these arguments"),
        ('{{ printf "%d" "a" }}', "printf cannot take these arguments"),
        ('{{ printf "%s" }}', "printf cannot take these arguments"),
        ('{{ printf "" 1 }}', "printf cannot take these arguments"),
        ('{{ printf "%x" 1 }}', "printf cannot take these arguments"),
        ("{{ not }}", "not cannot take these arguments"),
        ("{{ join `,` 1 }}", "join cannot take these arguments"),
    ],
)
def test_a_template_render_error_is_reported_with_line_and_column(text, reason):
    template = Template(f"\n{text}", LOOKUPS)
    with pytest.raises(BadTemplate) as refusal:
        template.render(SCOPE)
    assert str(refusal.value) == f"template, line 2, column 4: {reason}"


def test_templates_in_specs_cannot_read_secrets():
    with pytest.raises(
        BadTemplate, match="there is no such function; the functions here are and, eq,"
    ):
        Template('{{ secret "key" }}')


@pytest.mark.parametrize(
    "text", ["{{print " + "1 " * 80_000 + "}}", '{{"a"' + " | print" * 3_000 + "}}"]
)
def test_a_template_action_with_too_many_words_is_refused(text):
    with pytest.raises(BadTemplate, match="words in one action"):
        Template(text, LOOKUPS)


def test_the_longest_allowed_pipeline_renders():
    assert render('{{"a"' + " | print" * 99 + "}}") == "a"


@pytest.mark.parametrize(
    "text",
    [
        '{{secret "key"}}' * 3,
        '{{if true}}{{secret "key"}}{{secret "key"}}{{secret "key"}}{{end}}',
        '{{print (secret "key") (secret "key") (secret "key") | eq ""}}',
        '{{join (secret "key") "a" "b" "c" "d" | eq ""}}',
    ],
)
def test_the_size_of_a_rendered_template_is_limited(text):
    """A short template could name a large secret many thousand times."""
    scope = TemplateScope(CONTEXT.fields, {"secret": lambda _: "x" * (RESULT // 2)})
    assert len(Template('{{secret "key"}}' * 2, LOOKUPS).render(scope)) == RESULT
    with pytest.raises(BadTemplate, match=r"longer than|cannot take"):
        Template(text, LOOKUPS).render(scope)


def test_template_errors_never_quote_the_template():
    for text in ('{{ hidden "x" }}', "{{ .Hidden }}", "hidden {{", '{{ printf "hidden%d" }}'):
        with pytest.raises(BadTemplate) as refusal:
            render(text)
        assert "idden" not in str(refusal.value)


PIECES = st.sampled_from(
    [
        *("{{", "}}", "{{-", "-}}", " ", "\n", "(", ")", "|", '"a"', "`b`", "/*", "*/", "1", "-"),
        *("if", "else", "end", "print", "env", "secret", "eq", "true", ".Task.Slot", ".", "$", "x"),
        *(".Service.Labels", ".Service.Labels.tier", "index", '"', "\\"),
    ]
)


@given(st.lists(PIECES, max_size=25).map("".join))
def test_any_text_renders_or_raises_bad_template(text):
    try:
        render(text)
    except BadTemplate as exc:
        assert str(exc).startswith("template, line ")  # noqa: PT017 - success is allowed too


@given(st.text().filter(lambda text: "{{" not in text))
def test_text_without_template_actions_is_unchanged(text):
    assert render(text) == text


# --- specs --------------------------------------------------------------------------------------


def test_templates_in_hostname_env_and_mounts_are_expanded():
    container = ContainerSpec(
        hostname="{{.Service.Name}}-{{.Task.Slot}}",
        env=("{{A}}={{.Node.Hostname}}", "BARE", "B=x={{.Task.ID}}", "C="),
        args=("{{.Task.ID}}",),
        mounts=(
            Mount(type="bind", source="/d/{{.Task.Slot}}", target="/{{.Service.Name}}"),
            Mount(
                type="volume",
                source="v-{{.Task.Slot}}",
                target="/v",
                volume_options=VolumeOptions(
                    labels={"l": "{{.Node.ID}}"},
                    driver_config=Driver(name="{{x}}", options={"o": "{{.Task.Slot}}"}),
                ),
            ),
        ),
    )
    assert has_templates(container)
    assert expand_spec(container, CONTEXT) == ContainerSpec(
        hostname="web-3",
        env=("{{A}}=h1", "BARE", "B=x=tid", "C="),
        args=("{{.Task.ID}}",),
        mounts=(
            Mount(type="bind", source="/d/3", target="/web"),
            Mount(
                type="volume",
                source="v-3",
                target="/v",
                volume_options=VolumeOptions(
                    labels={"l": "nid"}, driver_config=Driver(name="{{x}}", options={"o": "3"})
                ),
            ),
        ),
    )
    plain = ContainerSpec(hostname="h", env=("A=b",))
    assert not has_templates(plain)
    assert expand_spec(plain, CONTEXT) == plain
