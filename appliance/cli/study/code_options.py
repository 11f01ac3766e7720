"""The options of ``study new`` for a study that carries its code."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from appliance.cli.jobs.consent import digest_option
from appliance.cli.jobs.local_site import LocalSite
from appliance.cli.scaffold.draft import Draft
from appliance.cli.scaffold.from_bundle import bundle_draft, draft_from_entry, inherit_bundle
from appliance.cli.scaffold.from_code import draft_from_task, draft_from_template
from appliance.cli.scaffold.study_text import Target
from appliance.cli.shared.bundles import parse_flower_config, python_option
from appliance.cli.shared.options import FILE

_OPTIONS = (
    click.option(
        "--bundle", metavar="DIR", type=FILE, help="Send the code in DIR to the sites. --task may be a script."
    ),
    click.option("--flower", metavar="DIR", type=FILE, help="Run the Flower app in DIR, and send it to the sites."),
    click.option("--include", metavar="PATTERN", multiple=True, help="Send these files of DIR too."),
    click.option("--run-config", metavar="'KEY=VALUE ...'", multiple=True, help="Flower: override the app's config."),
    click.option("--accept", metavar="KEY", multiple=True, help="Flower: accept a difference that a refusal names."),
    python_option("Flower: the app's interpreter.  [default: trainer.python]"),
    digest_option,
)


def code_options(command: Callable[..., None]) -> Callable[..., None]:
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


@dataclass(frozen=True, slots=True)
class CodeOptions:
    """The values of ``code_options``. Methods raise OperatorError."""

    bundle: Path | None
    flower: Path | None
    include: tuple[str, ...]
    run_config: tuple[str, ...]
    accept: tuple[str, ...]
    python: Path | None
    digest: str

    @classmethod
    def take(cls, options: dict[str, Any], *, has_code: bool) -> "CodeOptions":
        """Remove them from a command's arguments. ``has_code``: whether its other options name any code."""
        self = cls(**{name: options.pop(name) for name in cls.__dataclass_fields__})
        if self.flower is None and (self.run_config or self.accept or self.python or self.digest):
            raise click.UsageError("--run-config, --accept, --python and --digest need --flower")
        if self.include and not (self.bundle or self.flower):
            raise click.UsageError("--include needs --bundle or --flower")
        if self.bundle and not has_code:
            raise click.UsageError("--bundle needs --task MODULE:FACTORY, --task SCRIPT.py, --template or --from")
        return self

    def draft(
        self,
        out: Path,
        site: LocalSite,
        target: Target,
        *,
        template: str | None,
        task: str,
        classes: tuple[str, ...],
    ) -> Draft:
        """Draft the study of an app, a template or a task."""
        if self.flower is not None:
            from appliance.cli.scaffold.from_flower import FlowerChoices, draft_from_flower  # noqa: PLC0415 - imports NumPy (slow)

            run_config = parse_flower_config("--run-config", self.run_config)
            choices = FlowerChoices(self.include, run_config, self.accept, self.python, self.digest)
            return draft_from_flower(out, self.flower, choices, site, target)
        code_dir = site.config.studies.code if site.config else None
        if template is not None:
            folder = self.bundle or (template != "script" and code_dir) or Path()
            return draft_from_template(out.stem, template, folder, target, classes)
        if self.bundle is not None:
            return draft_from_entry(out.stem, task, target)
        return draft_from_task(out.stem, task, code_dir or Path.cwd(), target)

    def attach(self, draft: Draft, out: Path, source: Path | None) -> Draft:
        """Give a draft the bundle of ``--bundle``, or that of the study file ``source``."""
        if self.bundle is not None:
            return bundle_draft(draft, out, self.bundle, self.include)
        return draft if source is None else inherit_bundle(draft, out, source)
