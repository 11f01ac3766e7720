"""Chooses the draft that the options of ``study new`` ask for."""

from dataclasses import dataclass
from pathlib import Path

import click
from msgspec import UNSET

from appliance.cli.shared.job_terminal import run_job
from appliance.cli.shared.undeclared_id import undeclared_id_warning
from appliance.cli.study import data_lookup
from appliance.cli.study.description_lookup import fetch_descriptions, substitute_descriptions
from appliance.cli.study.new_options import NewOptions
from appliance.cli.study.new_packages import record_packages
from appliance.common.ids import StudyName
from appliance.common.wrapping import format_warning, wrap
from appliance.drafting.described_sites import DescribedSites
from appliance.drafting.draft import Draft
from appliance.drafting.draft_job import DraftJob
from appliance.drafting.from_code import draft_from_study
from appliance.drafting.from_result import draft_evaluation
from appliance.drafting.script_choices import (
    choose_alone,
    choose_arguments,
    choose_privacy,
    choose_rounds,
    choose_watch,
    confirm_no_noise,
    report_default_rounds,
)
from appliance.drafting.site_choice import choose_sites
from appliance.drafting.study_text import Target
from appliance.drafting.threshold_choice import choose_threshold
from appliance.protocol.settings import DIRECTORY_DATASET, MIN_UPDATES, Data
from appliance.readiness.start import StartCheck
from appliance.trainer_jobs.local_site import LocalSite


@dataclass(frozen=True, slots=True, kw_only=True)
class Drafter:
    """Drafts the study that validated options describe. Its methods raise OperatorError.

    Attributes:
        out: the path that the study file will have.
        cluster: the cluster that the study must suit; None without a node's configuration.
        images: the name and the source of this site's dataset of images; None unless the study classifies images.
    """

    name: StudyName
    out: Path
    options: NewOptions
    site: LocalSite
    cluster: StartCheck | None
    images: tuple[str, Data] | None

    def draft(self) -> tuple[Draft, list[Data]]:
        """Return the draft with its bundle and its sites, and the other sites' data that was considered for it."""
        options = self.options
        other_data: list[Data] = []
        if options.evaluated is not None:
            draft = draft_evaluation(
                self.name,
                options.evaluated,
                self.cluster,
                dataset=options.own_data,
                sites=options.sites,
                where=options.where,
            )
            return self._with_threshold(draft), other_data

        if options.source is not None:
            draft = self._from_study_file(options.source)
        elif self.images is not None:
            dataset, own = self.images
            draft, other_data = self._from_images(dataset, own)
        elif options.template == "statistics":
            draft = self._from_statistics_template()
        elif options.template == "analysis":
            draft = self._from_analysis_template()
        elif options.label is not None:
            draft, other_data = self._from_table(options.label)
        else:
            draft = self._from_code()

        draft = options.code.attach_bundle(draft, self.out, options.source, self.site)
        if self.images is None:  # a classifier's draft has pinned its own weights
            draft = options.code.attach_weights(draft, self.out, self._code_dir)
        draft = record_packages(draft, self.out, options.code, self.site)
        draft = choose_arguments(draft, options.arguments, self.out)
        if options.has_script:
            draft = choose_privacy(draft, options.epsilon, options.batch_size)
        if options.epsilon is None and options.source is None:
            draft = confirm_no_noise(draft, self.out, is_stated=options.no_noise)
        draft = choose_watch(draft, options.watch, self.out)
        draft = choose_rounds(draft, options.rounds, self.out)
        if options.alone:
            draft = choose_alone(draft, self.out)
        if options.rounds is None and options.source is None:
            draft = report_default_rounds(draft, self.out)
        draft = choose_sites(
            draft, options.sites, self.out, validation_only=options.validation_only, is_copy=options.source is not None
        )
        return self._with_threshold(draft), other_data

    def _with_threshold(self, draft: Draft) -> Draft:
        return choose_threshold(draft, self.options.threshold, self.out)

    def _from_study_file(self, source: Path) -> Draft:
        code_dir = self._code_dir or source.absolute().parent
        return draft_from_study(self.name, source, code_dir)

    def _from_images(self, dataset: str, own: Data) -> tuple[Draft, list[Data]]:
        """Return the draft of an image classifier, and the other sites' images."""
        from appliance.drafting.from_images import ImageChoices, ImageDraftJob  # noqa: PLC0415 - needs Pillow

        labels = self.options.labels
        if labels.tables:
            paths = [data_lookup.given_path(given, "images") for given in self.options.datasets[1:]]
            others = [Data(source="images", path=path) for path in paths]
            own, *others = labels.apply([own, *others])
            if self.site.config is not None and self.site.config.data.get(dataset) != own:
                click.echo(
                    format_warning("training reads labels, columns and values in node.toml: set them."),
                    err=True,
                )
        else:
            others = self._find_other_data(dataset, own)

        code_dir = self._code_dir
        if code_dir is None and self.site.config is None:
            code_dir = Path()

        options = self.options
        choices = ImageChoices(
            classes=options.classes,
            label=options.label,
            has_code=options.template is not None,
            epsilon=options.epsilon,
            **options.for_images,
        )
        job = ImageDraftJob(
            name=self.name, datasets=[own, *others], target=self._target(dataset), choices=choices, code_dir=code_dir
        )
        return _run_draft_job(job, self.site), others

    def _from_table(self, label: str) -> tuple[Draft, list[Data]]:
        """Return the draft of a tabular model, and the other sites' tables."""
        from appliance.drafting.feature_choice import FeatureChoices  # noqa: PLC0415 - needs PyArrow
        from appliance.drafting.from_descriptions import DescribedTableJob  # noqa: PLC0415 - as above
        from appliance.drafting.from_table import TableDraftJob  # noqa: PLC0415 - as above
        from appliance.drafting.split_choice import SplitChoices  # noqa: PLC0415 - as above
        from appliance.drafting.tabular_plan import TableChoices  # noqa: PLC0415 - as above

        choices = TableChoices(
            label=label,
            classes=self.options.classes,
            is_regression=self.options.is_regression,
            hash_categories=self.options.hash_categories,
            has_trees=self.options.model == "trees",
            epsilon=self.options.epsilon,
            bounds=self.options.bounds,
            where=self.options.where,
            features=FeatureChoices(**self.options.for_features),
            split=SplitChoices(**self.options.for_split),
        )
        job: DraftJob
        if described := self._find_descriptions():
            job = DescribedTableJob(
                name=self.name,
                datasets=[],
                target=self._target(described.dataset),
                sites=described,
                choices=choices,
                validation_only=self.options.validation_only,
            )
            return _run_draft_job(job, self.site), []

        dataset, table = self._find_own_table()
        others = self._find_other_data(dataset, table)
        job = TableDraftJob(
            name=self.name,
            datasets=[table, *others],
            target=self._target(dataset),
            choices=choices,
            asks=self.options.is_interactive,
        )
        return _run_draft_job(job, self.site), others

    def _from_statistics_template(self) -> Draft:
        from appliance.drafting.analysis_columns import AnalysisChoices  # noqa: PLC0415 - needs PyArrow
        from appliance.drafting.analysis_from_descriptions import DescribedStatisticsJob  # noqa: PLC0415 - as above
        from appliance.drafting.analysis_from_table import StatisticsDraftJob  # noqa: PLC0415 - as above

        options = self.options
        choices = AnalysisChoices(
            label=options.label,
            classes=options.classes,
            is_regression=options.is_regression,
            where=options.where,
            **options.for_statistics,
        )
        job: DraftJob
        if described := self._find_descriptions():
            job = DescribedStatisticsJob(
                name=self.name,
                datasets=[],
                target=self._target(described.dataset),
                sites=described,
                choices=choices,
                asks=options.is_interactive,
            )
            return _run_draft_job(job, self.site)

        dataset, table = self._find_own_table()
        job = StatisticsDraftJob(
            name=self.name, datasets=[table], target=self._target(dataset), choices=choices, asks=options.is_interactive
        )
        return _run_draft_job(job, self.site)

    def _from_analysis_template(self) -> Draft:
        from appliance.drafting.analysis_from_table import PluginDraftJob  # noqa: PLC0415 - needs PyArrow

        dataset, table = self._find_own_table()
        code_dir = self._code_dir or Path()
        job = PluginDraftJob(name=self.name, datasets=[table], target=self._target(dataset), code_dir=code_dir)
        return _run_draft_job(job, self.site)

    def _from_code(self) -> Draft:
        """Return the draft for a Flower app, a training template or an existing task."""
        options = self.options
        default = DIRECTORY_DATASET if options.has_script else "digits"
        dataset = data_lookup.find_dataset(self.site.config, self.name, options.own_data, options.task, default=default)
        target = self._target(dataset)
        return options.code.draft(
            self.out, self.site, target, template=options.template, task=str(options.task), classes=options.classes
        )

    @property
    def _code_dir(self) -> Path | None:
        """The directory of --bundle, or else the node's ``studies.code``; None if neither is set."""
        if self.options.code.bundle is not None:
            return self.options.code.bundle
        if self.site.config is None:
            return None
        return self.site.config.studies.code

    def _target(self, dataset: str) -> Target:
        """Return the dataset and the number of sites that the study is written for."""
        cluster = self.cluster
        if cluster is None:
            return Target(data=dataset, members=len(self.options.sites) or MIN_UPDATES)

        sites = self.options.sites or cluster.members
        return Target(data=dataset, members=len(sites))

    def _find_descriptions(self) -> DescribedSites | None:
        """Return the descriptions to draft from; None if the draft reads tables."""
        options = self.options
        if options.from_descriptions:
            return fetch_descriptions(self.cluster, self.name, options.own_data, options.sites)
        if self.cluster is None or options.names_files:
            return None

        substitute = substitute_descriptions(self.cluster, self.name, options.own_data, options.sites)
        if substitute is None:
            return None
        described, reason = substitute
        click.echo(wrap(f"The draft uses the sites' published descriptions, because {reason}."), err=True)
        return described

    def _find_own_table(self) -> tuple[str, Data]:
        """Return the name by which the study refers to its table, and the table with the sheet of --sheet."""
        dataset, table = data_lookup.find_table(self.site.config, self.name, self.options.own_data)
        config = self.site.config
        if config is not None and dataset in config.data and table.id is UNSET:
            click.echo(format_warning(undeclared_id_warning(dataset)), err=True)
        return dataset, data_lookup.with_sheet(table, self.options.sheet)

    def _find_other_data(self, dataset: str, own: Data) -> list[Data]:
        """Return the data of the other sites that --data names, or whose nodes are on this machine."""
        other_paths = self.options.datasets[1:]
        local = data_lookup.local_data(self.site, dataset, own, self.options.sites)
        return data_lookup.other_data(own, other_paths, local)


def _run_draft_job(job: DraftJob, site: LocalSite) -> Draft:
    """Run a job, and return its draft. A job's result is untrusted, so no path or code is taken from it."""
    result = run_job(job, site)
    return Draft(
        text=result.text,
        report=result.report,
        warnings=result.warnings,
        copied=result.copied,
        code=job.template_files(),
    )
