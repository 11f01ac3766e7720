"""The built-in analysis."""

from appliance.analysis.statistics.option_parsing import parse_options, version_2_keys
from appliance.protocol.study import Study
from appliance.protocol.versioning import (
    ANALYSIS_2_VERSION,
    ANALYSIS_4_VERSION,
    DATASET_RULES_VERSION,
    PERSONS_VERSION,
    UNLISTED_VALUES_VERSION,
)
from appliance.task_types.analysis import Analysis
from appliance.task_types.study_keys import KeyRules, option_keys


class Statistics(Analysis):
    """The statistical methods that the options select, on the columns of a table."""

    source = "table"
    needs_options = True
    declares_totals = True
    imports_code = False

    def validate(self, study: Study) -> None:
        parse_options(study.task.options)

    def protocol_features(self) -> dict[str, int]:
        features = {f"task.options.{key}": ANALYSIS_2_VERSION for key in version_2_keys(self.task.options)}
        if "expect" in self.task.options:
            features["task.options.expect"] = DATASET_RULES_VERSION
        if "per_person" in self.task.options:
            features["task.options.per_person"] = PERSONS_VERSION
        if "unlisted" in self.task.options:
            features["task.options.unlisted"] = UNLISTED_VALUES_VERSION
        for index, entry in enumerate(self.task.options["analyses"]):
            if "validate" in entry:
                features[f"task.options.analyses[{index}].validate"] = ANALYSIS_4_VERSION
        if parse_options(self.task.options).where_only:
            features["task.options.where on a column outside numbers and categories"] = DATASET_RULES_VERSION
        return features

    def key_rules(self) -> KeyRules:
        options = option_keys(
            "analyses", "numbers", "categories", "where", "derived", "labels", "expect", "per_person", "unlisted"
        )
        return super().key_rules() | options
