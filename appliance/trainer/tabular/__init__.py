"""The built-in task for tabular data: classification and regression on CSV or Parquet files."""
