"""A plugin for mypy that forbids a module of the Python client to change the fields of another module's classes.

It finds assignments to a field or to its items, and calls that change a collection in a field.
"""

from collections.abc import Callable
from functools import partial

from mypy.checker import TypeChecker
from mypy.nodes import CallExpr, Context, IndexExpr, MemberExpr
from mypy.plugin import AttributeContext, CheckerPluginInterface, MethodContext, Plugin
from mypy.types import Instance, Type, get_proper_type

PACKAGE = "crawl_leases."
COLLECTIONS = ("builtins.", "collections.", "typing.")
CHANGING_METHODS = {
    *("__setitem__", "__delitem__", "add", "append", "appendleft", "clear", "discard", "extend", "insert"),
    *("move_to_end", "pop", "popitem", "popleft", "remove", "setdefault", "sort", "update"),
}


class StateOwners(Plugin):
    def get_attribute_hook(self, fullname: str) -> Callable[[AttributeContext], Type] | None:
        return partial(check_assignment, fullname.rpartition(".")[2]) if fullname.startswith(PACKAGE) else None

    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        is_change = fullname.startswith(COLLECTIONS) and fullname.rpartition(".")[2] in CHANGING_METHODS
        return check_call if is_change else None


def check_assignment(field: str, access: AttributeContext) -> Type:
    if access.is_lvalue:
        check_owner(access.api, access.type, field, access.context)
    return access.default_attr_type


def check_call(call: MethodContext) -> Type:
    """Checks a change of a collection in a field, as in `holder.field.append(x)` or `holder.field[key] = x`."""
    match call.context:
        case CallExpr(callee=MemberExpr(expr=MemberExpr() as field)) | IndexExpr(base=MemberExpr() as field):
            check_owner(call.api, call.api.get_expression_type(field.expr), field.name, field)
    return call.default_return_type


def check_owner(checker: CheckerPluginInterface, holder: Type, field: str, place: Context) -> None:
    """Reports an error unless the checked module defines the class of `holder`, whose field it changes."""
    assert isinstance(checker, TypeChecker)
    instance = get_proper_type(holder)
    if isinstance(instance, Instance):
        owner = instance.type.module_name
        if owner.startswith(PACKAGE) and owner != checker.tree.fullname:
            checker.fail(f"{instance.type.name}.{field} belongs to {owner}; change it with a method there", place)


def plugin(version: str) -> type[Plugin]:
    return StateOwners
