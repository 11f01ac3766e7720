"""Prints which keys of a study have no effect."""

import textwrap

import click

from appliance.protocol.study import Study
from appliance.study_setup.key_notices import find_key_notices


def print_key_notices(study: Study, *variants: Study, has_dry_run: bool = False, err: bool = True) -> None:
    """Print the notices that hold for a study and for all its variants, such as the strategies of a simulation."""
    for notice in find_key_notices(study):
        if has_dry_run and notice.rule.is_settled_by_dry_run:
            continue
        if not all(notice in find_key_notices(variant) for variant in variants):
            continue

        heading = "Warning" if notice.rule.is_warning else "Note"
        text = textwrap.fill(f"{heading}: {notice.text}", width=79, subsequent_indent="  ")
        click.echo(text, err=err)
