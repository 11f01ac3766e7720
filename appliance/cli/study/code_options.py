"""The options of ``study new`` for a study that carries its code."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from appliance.cli.shared.bundles import parse_flower_config, python_option
from appliance.cli.shared.job_terminal import CommandTerminal
from appliance.cli.shared.options import FILE, digest_option
from appliance.cli.study.data_lookup import site_data_paths
from appliance.common.errors import OperatorError
from appliance.drafting.draft import Draft
from appliance.drafting.from_bundle import (
    bundle_draft,
    draft_from_entry,
    find_source,
    inherit_bundle,
    read_excluded,
    relative_names,
)
from appliance.drafting.from_code import draft_from_task, draft_from_template
from appliance.drafting.study_text import Target
from appliance.drafting.weights import find_weights, with_base_model, with_weights
from appliance.study_setup.study_file import parse_study
from appliance.task_types.registry import task_type
from appliance.trainer_jobs.local_site import LocalSite

_OPTIONS = (
    click.option(
        "--bundle",
        metavar="DIR",
        type=FILE,
        help="Send the code in DIR to the sites. --task may then name a script in DIR.  [default: the directory of "
        "SCRIPT]",
    ),
    click.option("--flower", metavar="DIR", type=FILE, help="Run the Flower app in DIR, and send it to the sites."),
    click.option(
        "--include",
        metavar="PATTERN",
        multiple=True,
        help="Also send the files of DIR that match this pattern. Repeat for several.",
    ),
    click.option(
        "--package",
        "packages",
        metavar="REQUIREMENT",
        multiple=True,
        help="Also record this package, such as accelerate, peft==0.22.0 or 'monai[nibabel]>=1.4'. Repeat for several.",
    ),
    click.option(
        "--requirements",
        metavar="FILE",
        type=FILE,
        multiple=True,
        help="Also record the packages of this requirements.txt. Repeat for several.",
    ),
    click.option(
        "--run-config", metavar="'KEY=VALUE ...'", multiple=True, help="Override values of the app's run config."
    ),
    click.option(
        "--accept",
        metavar="KEY",
        multiple=True,
        help="Accept a difference from Flower's behavior. If the app needs this, the error message names the KEY.",
    ),
    python_option(
        "The interpreter whose packages' versions are recorded, and that runs a Flower app.  [default: the dataset's]"
    ),
    digest_option,
)


def code_options(command: Callable[..., None]) -> Callable[..., None]:
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


@dataclass(frozen=True, slots=True)
class CodeOptions:
    """The values of ``code_options``, and of ``--weights`` and ``--exclude``. Methods raise OperatorError."""

    bundle: Path | None
    flower: Path | None = None
    include: tuple[str, ...] = ()
    exclude: tuple[Path, ...] = ()
    run_config: tuple[str, ...] = ()
    accept: tuple[str, ...] = ()
    python: Path | None = None
    digest: str = ""
    weights: tuple[Path, ...] = ()
    packages: tuple[str, ...] = ()
    requirements: tuple[Path, ...] = ()

    @classmethod
    def parse(cls, values: Mapping[str, Any], *, has_code: bool) -> "CodeOptions":
        """Return the values of ``code_options`` among a command's arguments. Raises UsageError.

        Args:
            has_code: whether the command's other options name any code.
        """
        excluded_paths = values["excluded"] if values["label"] is None else ()  # with --label, these are columns
        code = cls(
            bundle=values["bundle"],
            flower=values["flower"],
            include=values["include"],
            exclude=tuple(map(Path, excluded_paths)),
            run_config=values["run_config"],
            accept=values["accept"],
            python=values["python"],
            digest=values["digest"],
            weights=values["weights"],
            packages=values["packages"],
            requirements=values["requirements"],
        )

        has_flower_option = any((code.run_config, code.accept, code.digest))
        if has_flower_option and code.flower is None:
            raise click.UsageError("--run-config, --accept and --digest need --flower")
        sends_code = code.bundle is not None or code.flower is not None
        if code.python and not sends_code and values["source"] is None:
            raise click.UsageError("--python needs a script, --bundle, --from or --flower")
        if code.include and not sends_code:
            raise click.UsageError("--include needs a script, --bundle or --flower")
        if code.bundle and not has_code:
            raise click.UsageError("--bundle needs --task MODULE:FACTORY, --task SCRIPT.py, --template or --from")
        return code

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
            from appliance.drafting.from_flower import FlowerChoices, draft_from_flower  # noqa: PLC0415 - imports NumPy (slow)

            run_config = parse_flower_config("--run-config", self.run_config)
            choices = FlowerChoices(
                include=self.include,
                run_config=run_config,
                accepted=self.accept,
                python=self.python,
                digest=self.digest,
                weights=self.weights,
            )
            return draft_from_flower(out, self.flower, choices, site, target, terminal=CommandTerminal())

        code_dir = site.config.studies.code if site.config else None
        if template is not None:
            directory = self._template_directory(template, code_dir)
            return draft_from_template(
                out.stem, template, directory, target, classes, is_bundled=self.bundle is not None
            )
        if self.bundle is not None:
            return draft_from_entry(out.stem, task, target)
        return draft_from_task(out.stem, task, code_dir or Path.cwd(), target)

    def _template_directory(self, template: str, code_dir: Path | None) -> Path:
        """Return the directory into which a template's code is written."""
        if self.bundle is not None:
            return self.bundle
        if template == "script" or code_dir is None:
            return Path()
        return code_dir

    def attach_bundle(
        self, draft: Draft, out: Path, source: Path | None, site: LocalSite, data: Sequence[Path] = ()
    ) -> Draft:
        """Give a draft the bundle of ``--bundle``, or else the bundle of the study file ``source``, if any.

        The bundle has none of the data that ``site_data_paths`` finds, and none of ``data``.
        """
        directory = self.bundle
        if directory is None and source is not None:
            directory = find_source(source)

        for path in self.exclude:
            if directory is None or not relative_names([path], directory):
                raise OperatorError(f"--exclude {path}: there is no such file or directory among the study's code")
        private = [*self.exclude, *data]
        if source is not None:
            private += read_excluded(source)
        if directory is not None:
            private += site_data_paths(site, directory)

        if self.bundle is not None:
            return bundle_draft(draft, out, self.bundle, self.include, private)
        if source is None:
            return draft

        draft = inherit_bundle(draft, out, source, private)
        if self.exclude and not draft.excluded:
            raise OperatorError("--from keeps a Flower app's recorded code", remedy="remove --exclude")
        return draft

    def attach_weights(self, draft: Draft, out: Path, code_dir: Path | None) -> Draft:
        """Pin the files of ``--weights`` in a draft that has its bundle. ``code_dir`` has the code of any other."""
        if not self.weights or self.flower is not None:  # an app's recording has needed them already
            return draft

        task = parse_study(draft.text, out).task
        if not task.bundle and not task_type(task).imports_code:
            raise OperatorError("--weights with --from needs a study with a bundle, or with a task MODULE:FACTORY")

        bundled: Mapping[str, str] = {}
        if draft.bundle is not None:
            code_dir = draft.source
            bundled = draft.bundle.files
        weights = find_weights(self.weights, code_dir, bundled)
        draft = with_weights(draft, weights)
        return with_base_model(draft, self.weights, code_dir)
