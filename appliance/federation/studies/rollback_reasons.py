"""The fixed reasons for a rollback. They are committed as ``GlobalModel.because``, and must stay byte for byte."""

OPERATOR_ROLLBACK_REASON = "an operator asked for it"
NOT_UNMASKED_REASON = "too few members could help to open the sum in time"
NOT_VERIFIED_REASON = "too few members could verify the unmasked sum in time"
TIMEOUT_REASONS = NOT_UNMASKED_REASON, NOT_VERIFIED_REASON
"""The reasons for abandoning a sum that may have been valid."""
