"""Looks up and corrects the value at a path that an operator has typed: an attribute, keys of dicts, and fields."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial

import msgspec
from msgspec import UNSET

from raftkit_core.errors import CommandRejected, NotFound, PreconditionFailed, RaftError, RequestTooLarge
from raftkit_core.replicated.editing.layouts import Conversion, encoded_layout
from raftkit_core.replicated.editing.omitted_fields import places_of
from raftkit_core.replicated.encoding.copying import Shape
from raftkit_core.replicated.encoding.json_form import decoded, encoded, joined, shown, value_at
from raftkit_core.replicated.encoding.readers import Reader
from raftkit_core.replicated.encoding.refusals import refusal_of
from raftkit_core.replicated.encoding.rules import Rules
from raftkit_core.replicated.encoding.snapshot_frames import parts_of
from raftkit_core.replicated.encoding.values import ENCODING_ERRORS, UserValue
from raftkit_core.replicated.indexing.upkeep import Indexes
from raftkit_core.replicated.leader.corrections import Draft, keys_of
from raftkit_core.replicated.running.state import State, all_steps
from raftkit_core.replicated.schema import Schema
from raftkit_core.replicated.tracking.containers import ABSENT, StateDict
from raftkit_core.replicated.tracking.hashing import entry_hash
from raftkit_core.replicated.tracking.view import View
from raftkit_core.types.data import CorrectionPreview, CorrectState, PreviewCorrection, StateValue
from raftkit_core.util.shortage import raise_if_shortage

MAX_SHOWN_BYTES = 64 * 1024
"""The stored size of the largest record or collection that is converted to JSON in one step."""
_PART_HEADER_BYTES = 32
"""The most that each further part of a large collection repeats."""


def look_up(state: State, path: Sequence[str]) -> StateValue:
    """Raises: NotFound, RequestTooLarge."""
    target = Target(state, path)
    return StateValue(target.json_of(target.old, target.fields), target.check, len(path) - len(target.fields))


def prepare_preview(state: State, request: PreviewCorrection) -> Callable[[], CorrectionPreview]:
    """Read the state, and return a function that may run in any thread. Raises: NotFound, RequestTooLarge."""
    indexes = None
    if state.indexes is not None:
        indexes = Indexes(state.machine.schema.indexes)
        indexes.share(state.indexes)
    return partial(Target(state, request.path).preview, request, indexes)


def correct(state: State, correction: CorrectState, lock: AbstractContextManager[object]) -> None:
    """Run ``correction`` as a command on a working copy. Raises: CommandRejected; the caller must then roll back."""
    with _as_refusal():
        state.begin(True)
        target = Target(state, correction.path, lock)
        target.require_correctable(correction.check)
        if (value := target.corrected(correction)) is UNSET:
            del target.container[target.key]
        else:
            _require_within_limit(state, target.container.entries.value_at(target.key), value)
            state.losses.remember(value)  # so that its validators do not run again
            target.container[target.key] = value
        all_steps(state.commit())


class Target:
    """The *record* on a path: the value in the innermost dict that tracks its keys. ``fields`` is the rest of the path.

    Only the constructor reads the state. It raises NotFound or RequestTooLarge.
    """

    def __init__(self, state: State, path: Sequence[str], lock: AbstractContextManager[object] | None = None) -> None:
        self.container, self.key, self.fields = _locate(state, path)
        with lock or nullcontext():
            self.old, self.check = _read(state, self.container, self.key)
        self._attribute = path[0]
        self._schema = state.machine.schema
        self._shape = self.container.entries.value_at(self.key)
        self._place = places_of(encoded_layout(self._schema))[path[0]]
        for _ in self.container.path:
            self._place = self._place.inner()

    def json_of(self, record: UserValue, fields: Sequence[str]) -> str | None:
        value = value_at(self._place.whole(record), fields)
        return None if value is UNSET else msgspec.json.encode(shown(value)).decode()

    def require_correctable(self, check: str) -> None:
        """Raises: CommandRejected."""
        _refuse_recipes(self._schema, self._attribute)
        if check != self.check:
            raise PreconditionFailed("the record has changed meanwhile; nothing was written", hint="look at it again")

    def preview(self, request: PreviewCorrection, indexes: Indexes | None) -> CorrectionPreview:
        """``indexes`` is a fork of the state's indexes. Raises: CommandRejected."""
        with _as_refusal():
            self.require_correctable(request.check)
            draft = self._draft(self.fields)
            if request.saved is not None:
                value = draft.with_saved(self._converted(request.saved, request.layout))
            elif (value := self._with_json(draft, request.json)) is UNSET:
                return CorrectionPreview(None, None, None)
            if indexes is not None:
                indexes.note(self.container.path, self.key, self._old_record(ABSENT), value)
                all_steps(indexes.prepare(indexes.noted, [], may_refuse=True))
            record = self._shape.encode(value)
            if len(record) > MAX_SHOWN_BYTES and not isinstance(value, dict):  # `correct` checks the rest
                raise _too_large()
            data = decoded(record)
            refreshed = self.json_of(data, ()) if draft.has_refreshed else None
            return CorrectionPreview(self.json_of(data, self.fields), refreshed, record)

    def corrected(self, correction: CorrectState) -> UserValue:
        """Return the new record as a command would assign it; UNSET to remove it."""
        if correction.record is None:
            value = self._with_json(self._draft(self.fields), correction.json)
        else:
            value = self._draft(()).with_saved(self._shape.decode(correction.record)[0])
        return value if value is UNSET else self._shape.copy(value, is_for_query=False)

    def _draft(self, fields: Sequence[str]) -> Draft:
        return Draft(self._shape, self._old_record(UNSET), fields)

    def _old_record(self, default: object) -> UserValue:
        return default if self.old is UNSET else self._shape.decode(encoded(self.old))[0]

    def _with_json(self, draft: Draft, text: str | None) -> UserValue:
        if text is not None or self.fields:
            return draft.with_input(text)
        if not self.container.path:
            raise CommandRejected("an attribute cannot be deleted", hint="set it to an empty value")
        return UNSET

    def _converted(self, saved: bytes, layout: bytes) -> UserValue:
        """Read a record of a backup as a restore would."""
        own = encoded_layout(self._schema)
        try:
            if layout != own:
                conversion = Conversion(self._schema, layout or own, Rules.ON_LEADER, {})
                reader = Reader(self._shape.info, is_thorough=True, rules=Rules.ON_LEADER)
                saved = self._shape.encode(reader.read(saved, conversion))
            return self._shape.decode(saved)[0]
        except ENCODING_ERRORS as error:
            hint = "give the value as JSON"
            raise CommandRejected(f"the backup's record does not fit today's class: {error}", hint=hint) from None


@contextmanager
def _as_refusal() -> Iterator[None]:
    try:
        yield
    except CommandRejected:
        raise
    except RaftError as error:
        raise CommandRejected(error.message, hint=error.hint) from None
    except Exception as error:  # a validator may raise anything
        raise_if_shortage(error)
        raise refusal_of(error) from None


def _refuse_recipes(schema: Schema, attribute: str) -> None:
    """The private attributes of raftkit's recipes must agree with each other and with their timers."""
    *parts, name = attribute.split(".")
    kind: type = schema.owner
    for part in parts:
        kind = getattr(kind, part).kind
    for base in kind.__mro__ if name.startswith("_") else ():
        if base.__module__.startswith("raftkit_core.recipes.") and name in base.__annotations__:
            methods = (attribute.removesuffix(name) + each for each in vars(base) if not each.startswith("_"))
            commands = ", ".join(each for each in methods if each in schema.commands)
            raise CommandRejected(
                f"{attribute} belongs to the recipe {base.__name__}, which a correction could break",
                hint=f"use raftkit call with one of its methods: {commands}",
            )


def _locate(state: State, path: Sequence[str]) -> tuple[StateDict, UserValue, Sequence[str]]:
    """Return the innermost dict on ``path`` that tracks its keys, the key in it, and the rest of the path."""
    require_attributes(path[:1] or [""], list(state.shapes))
    container: StateDict = state.root
    key, *rest = path
    while rest and isinstance(inner := dict.get(container, key), StateDict):
        container = state.own(container, key, inner)
        key = _key(container, rest.pop(0))
    return container, key, rest


def require_attributes(names: Sequence[str], known: Sequence[str]) -> None:
    for name in names:
        if name not in known:
            raise NotFound(f"the class has no attribute {name!r:.80}", hint=f"it has {', '.join(known)}")


def _key(container: StateDict, word: str) -> UserValue:
    """Read ``word`` as text and as JSON. A key that exists is preferred, and then one that is not text."""
    keys = keys_of(word, container.entries.key_type)
    if not keys:
        hint = f"see the keys: raftkit state export {container.path[0]}"
        raise NotFound(f"{word!r:.80} does not have the type of the keys in {container.path[0]}", hint=hint)
    return min(keys, key=lambda key: (key not in container, type(key) is str))


def _require_within_limit(state: State, shape: Shape, value: UserValue) -> None:
    """Refuse a new value that :func:`_read` would refuse. A larger dict can be corrected one key at a time."""
    if len(state.encode({0: value})) > MAX_SHOWN_BYTES:
        if not isinstance(value, dict) or (entries := shape.tracked.get(type(value))) is None:
            raise _too_large()
        for each in value.values():
            _require_within_limit(state, entries.value, each)


def _too_large() -> CommandRejected:
    message = f"the corrected record would take more than {MAX_SHOWN_BYTES} bytes; nothing was written"
    return CommandRejected(message, hint="store it with a command of your own")


def _read(state: State, container: StateDict, key: UserValue) -> tuple[UserValue, str]:
    """Return a committed value as untyped data, and a checksum that is the same on all nodes."""
    if (value := dict.get(container, key, UNSET)) is UNSET:
        return UNSET, ""
    found = dict[int, UserValue]()
    size_bytes = 0
    if isinstance(value, list):  # a view would encode all of it in one step
        parts: Iterator[bytes] = (state.encode({0: msgspec.Raw(part)}) for part in parts_of(value, state.encode))
    else:
        parts = View(state.encode).parts_of_items([(0, value)])
    for number, part in enumerate(parts):
        if (size_bytes := size_bytes + len(part)) > MAX_SHOWN_BYTES + number * _PART_HEADER_BYTES:
            hint = "name a key if it is a dict; otherwise read it with raftkit state export, and change it in a command"
            raise RequestTooLarge(f"this value takes more than {MAX_SHOWN_BYTES} bytes", hint=hint)
        joined(found, decoded(part))
    return found[0], f"{entry_hash(0, None, value, state.newer):x}"
