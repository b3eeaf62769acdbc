"""Loading diffusion pipelines from the Hub, from folders and from single files."""

from .pipeline import (
    build_empty_components,
    build_meta_pipeline,
    check_model_path,
    get_pipeline_class,
    load_empty_pipeline,
    load_pipeline,
    read_pipeline_configs,
    read_transformers_config,
    resolve_config_path,
)

__all__ = [
    "build_empty_components",
    "build_meta_pipeline",
    "check_model_path",
    "get_pipeline_class",
    "load_empty_pipeline",
    "load_pipeline",
    "read_pipeline_configs",
    "read_transformers_config",
    "resolve_config_path",
]
