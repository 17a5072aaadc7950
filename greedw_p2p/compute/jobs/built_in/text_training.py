"""Jobs that train TextCNN on labeled texts. A :class:`greedw_p2p.compute.jobs.job.JobFamily`."""

from dataclasses import replace

from greedw_p2p.compute.jobs.built_in.texts import (
    SparseEmbeddingUpdate,
    TextSamples,
    TouchedRows,
    max_touched_rows,
)
from greedw_p2p.compute.jobs.built_in.training import TrainingJob, training_arrays, training_layout
from greedw_p2p.compute.jobs.job import (
    DataOptions,
    DataSetInfo,
    Job,
    JobLayout,
    StateArray,
    check_data,
)
from greedw_p2p.compute.jobs.model_labels import cache_labels
from greedw_p2p.compute.models.text_cnn import TextCnn, buckets_of, shapes_of
from greedw_p2p.compute.optim.optimizer import Optimizer
from greedw_p2p.data.language.embeddings import dimension_of, read_embeddings, summarize_vectors
from greedw_p2p.data.language.texts import TextSet, load_texts
from greedw_p2p.description.kinds import DEFAULTS
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.description.text_settings import DIMENSION, TextSettings, TextUse
from greedw_p2p.errors import JobError
from greedw_p2p.kernels.arrays import Floats


def layout_of(spec: JobSpec) -> JobLayout:
    """Return the memory layout. The gradient holds only the embedding rows that a round uses."""
    sizes = sizes_of(spec.text)
    layout = training_layout(buckets_of(sizes), shapes_of(sizes), spec.state_slots)
    return replace(layout, applies_in_place=True)


def state_arrays(spec: JobSpec) -> tuple[StateArray, ...]:
    """Return the arrays of the model and of the optimizer state."""
    return training_arrays(shapes_of(sizes_of(spec.text)), spec.state_slots)


def open_data(kind: str, data_dir: str, options: DataOptions | None) -> DataSetInfo:
    """Read the texts and derive the model's dimensions from them.

    Raises:
        DataSetError: a file is missing, truncated or malformed. The message names file and line.
    """
    texts, defaults = load_texts(data_dir), DEFAULTS[kind]
    if not isinstance(options, TextUse):
        options = TextUse(defaults.epochs, defaults.batch, defaults.seed)
    description = [texts.summary, *texts.notes]
    if options.embeddings:
        vectors = summarize_vectors(options.embeddings, texts.vocabulary)
        description += [vectors.coverage_summary(texts.vocabulary), *vectors.notes]
    return replace(
        _data_set_info(texts, _sizes_for(texts, options)), description=tuple(description)
    )


def open_job(spec: JobSpec) -> Job:
    """Load the texts and create the model.

    Raises:
        JobError: the spec's model dimensions do not match the texts.
        DataSetError: the texts cannot be read, or are not the data set that the spec names.
    """
    texts, sizes = load_texts(spec.data_dir), sizes_of(spec.text)
    check_data(spec, _data_set_info(texts))
    labels = texts.held_out.labels.tobytes()
    cache_labels(texts.digest, texts.classes, labels, texts.vocabulary)
    actual_sizes = (texts.tokens, len(texts.classes), texts.longest)
    if actual_sizes != (sizes.vocabulary, sizes.classes, sizes.longest):
        raise JobError(f"the job's model dimensions {sizes} do not match its texts")

    def init_embedding(embedding: Floats) -> None:
        if sizes.embeddings:
            read_embeddings(sizes.embeddings, texts.vocabulary, embedding)

    model = TextCnn(sizes, init_embedding=init_embedding)
    touched = TouchedRows(spec, sizes, texts.train)
    return TrainingJob(
        spec,
        layout_of(spec),
        model,
        TextSamples(texts, touched, spec.seed, model.samples_max),
        SparseEmbeddingUpdate(
            Optimizer(spec.rule.optimizer, spec.rule.momentum), model, sizes, touched.tokens
        ),
        touched.orders,
    )


def sizes_of(text: TextSettings | None) -> TextSettings:
    """Return a spec's text model dimensions.

    Raises:
        JobError: the spec has none.
    """
    if text is None:
        raise JobError("a text job needs model dimensions")
    return text


def _sizes_for(texts: TextSet, options: TextUse) -> TextSettings:
    return TextSettings(
        vocabulary=texts.tokens,
        dimension=dimension_of(options.embeddings) if options.embeddings else DIMENSION,
        classes=len(texts.classes),
        longest=texts.longest,
        touched=0
        if options.is_static
        else max_touched_rows(texts.train, options.seed, options.batch, options.epochs),
        embeddings=options.embeddings,
    )


def _data_set_info(texts: TextSet, sizes: TextSettings | None = None) -> DataSetInfo:
    return DataSetInfo(texts.digest, len(texts.train), len(texts.held_out), text=sizes)
