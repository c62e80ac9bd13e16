"""Validators are found in the text of pydantic's core schema, which pydantic does not document."""

from typing import Annotated

import pytest
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, PlainValidator, WrapValidator, create_model

from raftkit_core.replicated.encoding.models import runs_python


class WithPostInit(BaseModel):
    def model_post_init(self, context):
        pass


class WithInit(BaseModel):
    def __init__(self, **fields):
        super().__init__(**fields)


VALIDATORS = [AfterValidator(abs), BeforeValidator(abs), PlainValidator(abs), WrapValidator(lambda x, rest: rest(x))]


@pytest.mark.parametrize("field", [*(Annotated[int, each] for each in VALIDATORS), WithPostInit, WithInit])
def test_code_that_validation_runs_is_noticed(field):
    inner = create_model("Inner", value=(field, ...))
    assert runs_python(inner)
    assert runs_python(create_model("Outer", items=(list[inner], ...)))


def test_plain_constraints_are_no_code():
    assert not runs_python(create_model("Plain", count=(int, Field(ge=0)), name=(str, "")))
