"""Response types of the operator API, such as the JSON of ``/v1/status``. The field names are a public interface."""
