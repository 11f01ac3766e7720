"""Node configuration and study files: loading, validation, rendering and reloading."""
