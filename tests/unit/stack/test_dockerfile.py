"""The images that a Dockerfile uses."""

import pytest
from swarmlet.stack.builds import used_images


@pytest.mark.parametrize(
    ("dockerfile", "images"),
    [
        ("", []),
        ("FROM", []),
        ("\ufefffrom --platform=$BUILDPLATFORM \\\r\n# why\r\n  base:1 as one\r\n", ["base:1"]),
        ("# escape=`\nFROM `\n base", ["base"]),
        (
            "FROM a AS one\nFROM scratch\nCOPY --chown=1 --from=ONE / /\nCOPY --from=b / /",
            ["b", "a"],
        ),
        ("FROM a\nFROM b\nCOPY --from=0 / /", ["b", "a"]),
        ("FROM base AS base\nFROM base", ["base"]),
        ("FROM unused AS test\nFROM a", ["a"]),
        ("FROM a\nRUN --mount=type=bind,from=b,target=/b true", ["a", "b"]),
        ("FROM a\nRUN <<EOF python\nfrom os import path\nEOF\nCOPY --from=b / /", ["a", "b"]),
        ("ARG GIVEN=default\nFROM $GIVEN", ["given"]),
        ('ARG TAG="1" GIVEN\nARG BASE=${GIVEN}:$TAG\nFROM ${BASE}', ["given:1"]),
        ("ARG HOST\nFROM ${HOST:+$HOST/}a:${TAG:-${OTHER:-2}}", ["a:2"]),
        ("FROM a$GIVEN", ["a"]),
        ("FROM a:${TARGETARCH}", ["a:${TARGETARCH}"]),
    ],
)
def test_images_are_found_in_from_copy_and_run_instructions(dockerfile, images):
    assert used_images(dockerfile, {"GIVEN": "given"}) == images


def test_stages_after_the_build_target_are_ignored():
    assert used_images("FROM a AS one\nFROM b\nCOPY --from=one / /", {}, "one") == ["a"]
