"""The base class of a coroutine that need not always be awaited, such as the call of a timer or of a blocking command.

ty reports every subclass of ``Coroutine`` that is not awaited, and accepts any class with its methods in
``create_task``. pyright accepts only a subclass there. So ty alone reads the first branch: mypy takes ``MYPY`` for
true, and pyright imports a module's last declaration.
"""

from collections.abc import Awaitable, Coroutine
from typing import TYPE_CHECKING, Any, TypeVar

T_co = TypeVar("T_co", covariant=True)
MYPY = False

if TYPE_CHECKING and not MYPY:

    class OptionalCoroutine(Awaitable[T_co]): ...

else:

    class OptionalCoroutine(Coroutine[Any, Any, T_co]): ...
