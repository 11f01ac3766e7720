"""The demo's own estimators equal those of lifelines."""

import numpy as np
import pytest

from appliance.demo.survival import pooled
from appliance.demo.survival.patients import HAZARD_RATIOS, design_matrix, generate_patients


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Starting with pandas version 4")  # from lifelines
def test_cox_and_kaplan_meier_equal_lifelines():
    lifelines, pd = pytest.importorskip("lifelines"), pytest.importorskip("pandas")
    strata = [(design_matrix(each), each["months"], each["death"]) for each in map(generate_patients, (2, 3, 4))]
    rows = pd.concat(
        (
            pd.DataFrame(x, columns=list(HAZARD_RATIOS)).assign(time=time, event=event, site=site)
            for site, (x, time, event) in enumerate(strata)
        ),
        ignore_index=True,
    )
    settings = {"precision": 1e-13, "r_precision": 1e-30, "step_size": 1.0}
    cox = lifelines.CoxPHFitter().fit(rows, "time", "event", strata="site", fit_options=settings)
    np.testing.assert_allclose(pooled.stratified_cox(strata), [cox.params_, cox.standard_errors_], rtol=1e-8)
    curve = lifelines.KaplanMeierFitter().fit(rows.time, rows.event)
    for month in (0, 1, 12, 60):
        survival = pooled.kaplan_meier(rows.time.to_numpy(), rows.event.to_numpy(), month)
        assert survival == pytest.approx(curve.predict(month), rel=1e-12)
