"""The part of ``p2pfl-node simulate`` that drafts a script's study in memory, as ``study new`` would write it."""

import contextlib
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import click

from appliance.cli.shared.options import program_command
from appliance.cli.shared.script_command import locate_script
from appliance.cli.study.code_options import CodeOptions
from appliance.cli.study.new_output import format_summary_line, report_left_out, report_privacy
from appliance.common.errors import OperatorError
from appliance.common.shell import format_command
from appliance.common.text_sanitizing import escape_unprintable
from appliance.common.wrapping import format_warning
from appliance.drafting.draft import Draft
from appliance.drafting.from_bundle import draft_from_entry
from appliance.drafting.outside_files import has_code_file
from appliance.drafting.script_choices import choose_arguments, choose_privacy, choose_watch, find_private_call
from appliance.drafting.study_text import Target
from appliance.drafting.weights import find_omitted
from appliance.protocol.metrics import BUILTIN_METRICS, MetricSpec
from appliance.protocol.study import Study
from appliance.study_setup.study_file import parse_valid_study
from appliance.task_types.registry import task_type
from appliance.trainer_jobs.local_site import LocalSite

_MAX_NAME_LENGTH = 50


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptOptions:
    """A script, the words after ``--``, and the options for its study. Methods raise OperatorError."""

    script: Path
    arguments: Sequence[str]
    bundle: Path | None
    include: tuple[str, ...]
    exclude: tuple[Path, ...]
    weights: tuple[Path, ...]
    watch: MetricSpec | None
    epsilon: float | None
    batch_size: int | None

    @property
    def study_file(self) -> Path:
        """A file that does not exist yet, and is named after the script."""
        stem = re.sub(r"[^a-z0-9]+", "-", self.script.stem.lower()).strip("-")
        stem = stem[:_MAX_NAME_LENGTH] or "script"
        file = Path(f"{stem}.toml")
        number = 1
        while os.path.lexists(file):
            number += 1
            file = Path(f"{stem}-{number}.toml")
        return file

    def draft(self, target: Target, site: LocalSite, data: Sequence[Path]) -> tuple[Draft, Study]:
        """Draft the study of the present code, without the files of ``data``, and print what its bundle lacks."""
        out = self.study_file
        directory, name = locate_script(self.script, self.bundle)
        code = CodeOptions(bundle=directory, include=self.include, exclude=self.exclude, weights=self.weights)

        draft = draft_from_entry(out.stem, name, target)
        draft = code.attach_bundle(draft, out, source=None, site=site, data=data)
        draft = code.attach_weights(draft, out, directory)
        draft = choose_arguments(draft, self.arguments, out)
        draft = choose_privacy(draft, self.epsilon, self.batch_size)
        draft = choose_watch(draft, self.watch, out)
        study = parse_valid_study(draft.text, out)

        for heading, text in (*report_left_out(draft, study), *report_privacy(study)):
            click.echo(format_summary_line(heading, text), err=True)
        for warning in draft.warnings:
            click.echo(format_warning(escape_unprintable(warning)), err=True)
        if draft.bundle is not None:
            task_type(study.task).validate_bundle(draft.bundle)
        return draft, study

    def new_command(self, draft: Draft, rounds: int | None, config: Path | None) -> str:
        """Return the ``study new`` command that writes the draft. ``rounds`` is None for the default."""
        words = [self.study_file.stem, str(self.script)]
        if self.bundle is not None:
            words += ["--bundle", str(self.bundle)]
        for pattern in self.include:
            words += ["--include", pattern]
        for name in draft.excluded:  # without a cluster, that command can't know the sites' data
            path = (draft.source or Path()) / name
            if self.include or has_code_file(path):
                words += ["--exclude", str(path)]
        for path in self.weights:
            words += ["--weights", str(path)]

        if rounds is not None:
            words += ["--rounds", str(rounds)]
        words += self._privacy_words(draft)
        if self.watch is not None:
            words += ["--watch", self.watch.name]
            if self.watch.name not in BUILTIN_METRICS:
                words += ["--better", self.watch.better]
        if config is not None:
            words += ["--config", str(config)]
        if self.arguments:
            words += ["--", *self.arguments]
        return f"{program_command()} study new {format_command(words)}"

    def _privacy_words(self, draft: Draft) -> list[str]:
        if self.epsilon is None:
            return ["--no-noise"] if find_private_call(draft, self.study_file) else []

        words = ["--epsilon", f"{self.epsilon:g}"]
        if self.batch_size is not None:
            words += ["--batch-size", str(self.batch_size)]
        return words


@contextlib.contextmanager
def naming_omitted_files(draft: Draft) -> Iterator[None]:
    """Add the remedy to an OperatorError that quotes a file which the bundle omits."""
    try:
        yield
    except OperatorError as error:
        for name in find_omitted([*draft.ignored, *draft.omitted], draft.weights):
            if error.is_about(f"{name}'"):  # Python quotes the path in an OSError
                include = format_command(["--include", name])
                weights = format_command(["--weights", (draft.source or Path()) / name])
                advice = f"the bundle lacks {name}: add {include} for text, or else {weights}"
                raise error.with_cause(f"{advice}. {error.cause}") from None
        if draft.outside_advice:
            raise error.with_cause(f"{draft.outside_advice}. {error.cause}") from None
        raise
