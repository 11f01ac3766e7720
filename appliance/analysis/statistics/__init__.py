"""The built-in analysis ``statistics``. Each method gives the result that the pooled rows would give.

- ``options`` with ``methods``, ``conditions`` and ``derived``: the schema of ``task.options``.
- ``option_parsing``: validates the options.
- ``analysis``: the generator, which runs all methods in the same sums.
- ``version_1``: the generator that recomputes stored results of version 1.
- ``columns``: a site's rows. ``cohorts`` and ``differencing`` choose each table's rows, before any value is summed.
- ``summary`` with ``quartiles``, ``survival``, and ``regression`` with ``model_counts``, ``model_tests`` and
  ``subgroups``: the methods, which ``plans`` selects.
- ``withholding``: chooses the subgroups and sites that a table leaves out.
- ``earlier_studies`` with ``near_sets``, ``sparse_sums``, ``complements``, ``summary_groups`` and ``plugin_check``:
  the comparison with earlier studies.
- ``site_differences``: the warnings about sites that differ.
- ``likelihoods``, ``newton``: a site's share of a model's likelihood, and its maximization from the totals.
- ``suppression``: hides small counts in a result.
- ``publication``: turns a committed result into the shown one. ``hidden_counts`` finds what it hides, and
  ``protected_summary``, ``protected_models`` and ``protected_curves`` with ``curve_points`` and ``curve_steps`` round
  or withhold figures.
- ``disclosure``: tells an approver which totals all members see.
- ``inference``: intervals and p-values, computed for display.

What follows from totals must have the same bits on every machine. It therefore uses only exactly rounded operations
in a fixed order: no BLAS, ``exp`` or ``log``. What a site computes from its own rows may use them.
"""
