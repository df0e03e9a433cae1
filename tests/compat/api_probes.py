"""Turns rustdoc JSON (format 57) into probes: Rust items that compile while an API is intact."""

import re
from collections import deque
from collections.abc import Iterator
from typing import Any

# Rustdoc reports where an item is defined, which can be a private module of another crate.
PUBLIC_PATHS = [
    (r"^(alloc|core)::", "std::"),
    (r"^std::(collections|io|net|ops|os::fd|future|panic|iter|task)::.*::(\w+)$", r"std::\1::\2"),
    (r"^std::sync::poison::\w+::", "std::sync::"),
    (r"^(bytes|parking_lot|openraft|futures_core|http|clap_builder)::.*::(\w+)$", r"\1::\2"),
    (r"^serde_core::.*::", "serde::"),
    (r"^prost::(message|error)::", "prost::"),
    (r"^tokio::(io|net|runtime|time|sync::mpsc)::.*::(\w+)$", r"tokio::\1::\2"),
    (r"^tonic::(request|response|status|codec::decode)::", "tonic::"),
    (r"^tonic::(client|codec|metadata|transport::server)::\w+::", r"tonic::\1::"),
    (r"^tonic::transport::(channel::endpoint|error)::", "tonic::transport::"),
    (r"^axum::routing::method_routing::", "axum::routing::"),
]
UNSTABLE_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin", "Drop"}
# Generated protobuf types may gain fields and variants.
PROTOBUF_MODULES = ("treering_client::proto::", "treering_server::base::wire::v1::")


def tagged(value: Any) -> tuple[str, Any]:
    """Splits a serialized Rust enum into its variant and its contents."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def angled(parts: list[str]) -> str:
    return f"<{', '.join(parts)}>" if parts else ""


class Crate:
    """One crate's documentation. `dependencies` are the crates whose items it may re-export."""

    def __init__(self, document: Any, dependencies: list["Crate"]) -> None:
        assert document["format_version"] == 57, "use the rustdoc of Rust 1.95"
        self.index = {int(key): it for key, it in document["index"].items()}
        self.paths = {int(key): "::".join(it["path"]) for key, it in document["paths"].items()}
        self.root = self.index[document["root"]]
        self.dependencies = list(dependencies)
        self.self_type = "Self"
        # The shortest public path of each definition path.
        self.names: dict[str, str] = {k: v for it in dependencies for k, v in it.names.items()}
        for path, crate, item in self.exports(set()):
            self.names.setdefault(crate.paths.get(item["id"], path), path)

    def resolve(self, item_id: int) -> tuple["Crate", Any] | None:
        """Returns an item and the crate that defines it, unless that is a third-party crate."""
        if item_id in self.index:
            return self, self.index[item_id]
        for crate in self.dependencies:
            for other_id, path in crate.paths.items():
                if path == self.paths.get(item_id) and other_id in crate.index:
                    return crate, crate.index[other_id]
        return None

    def exports(self, excluded: set[str]) -> Iterator[tuple[str, "Crate", Any]]:
        """Yields every public path outside `excluded`, shortest first, with its crate and item."""
        modules = deque([(self.root["name"], self, self.root)])
        defined: set[str] = set()
        while modules:
            prefix, owner, module = modules.popleft()
            # A module's own names shadow those of its glob imports, which are visited later.
            shadowed = defined.copy()
            for item in map(owner.index.__getitem__, module["inner"]["module"]["items"]):
                use = item["inner"].get("use")
                path = f"{prefix}::{(use or item)['name']}"
                found = owner.resolve((use or item)["id"])
                if use and use["is_glob"]:
                    assert found, f"cannot expand {use['source']}::*"
                    modules.appendleft((prefix, *found))
                elif path not in excluded and path not in shadowed:
                    defined.add(path)
                    crate, target = found or (owner, item)
                    if "module" in target["inner"]:
                        modules.append((path, crate, target))
                    else:
                        yield path, crate, target

    def path(self, path: Any, elided: str = "'_") -> str:
        name = self.paths.get(path["id"], path["path"])
        name = self.names.get(name, name)
        for pattern, replacement in PUBLIC_PATHS:
            name = re.sub(pattern, replacement, name)
        kind, it = tagged(path["args"] or "none")
        if kind == "parenthesized":
            output = self.type(it["output"])
            return f"{name}({', '.join(map(self.type, it['inputs']))}) -> {output}"
        parts = []
        for argument_kind, argument in map(tagged, it["args"] if it else []):
            if argument_kind == "type":
                parts.append(self.type(argument, elided))
            elif argument_kind == "lifetime":
                parts.append(elided if argument == "'_" else argument)
            else:
                parts.append(argument["expr"])
        for constraint in it["constraints"] if it else []:
            bound = constraint["binding"]["equality"]["type"]
            parts.append(f"{constraint['name']} = {self.type(bound, elided)}")
        return str(name) + angled(parts)

    def bounds(self, bounds: Any, elided: str = "'_") -> str:
        parts = []
        for kind, it in map(tagged, bounds):
            if kind == "trait_bound":
                parts.append("?" * (it["modifier"] == "maybe") + self.path(it["trait"], elided))
            elif kind == "outlives":
                parts.append(elided if it == "'_" else it)
            else:
                parts.append(f"use<{', '.join(tagged(x)[1] for x in it)}>".replace("'_", elided))
        return " + ".join(parts)

    def type(self, value: Any, elided: str = "'_") -> str:
        """Renders a type, with `elided` in the place of elided lifetimes."""
        kind, it = tagged(value or {"tuple": []})
        match kind:
            case "resolved_path":
                return self.path(it, elided)
            case "generic" | "primitive":
                return str({"Self": self.self_type, "never": "!"}.get(it, it))
            case "tuple":
                return "(" + "".join(f"{self.type(x, elided)}," for x in it) + ")"
            case "slice":
                return f"[{self.type(it, elided)}]"
            case "array":
                return f"[{self.type(it['type'], elided)}; {it['len']}]"
            case "borrowed_ref":
                lifetime = it["lifetime"] or elided
                return f"&{lifetime} {'mut ' * it['is_mutable']}({self.type(it['type'], elided)})"
            case "impl_trait":
                return f"impl {self.bounds(it, elided)}"
            case "dyn_trait":
                parts = [self.path(x["trait"], elided) for x in it["traits"]]
                parts += [it["lifetime"].replace("'_", elided)] if it["lifetime"] else []
                return f"dyn {' + '.join(parts)}"
            case "qualified_path":
                owner = self.type(it["self_type"], elided)
                if it["trait"] and it["trait"]["path"]:
                    owner = f"<{owner} as {self.path(it['trait'])}>"
                return f"{owner}::{it['name']}"
            case "function_pointer":
                inputs = ", ".join(self.type(x) for _, x in it["sig"]["inputs"])
                return f"fn({inputs}) -> {self.type(it['sig']['output'])}"
        raise ValueError(f"unsupported type: {value}")

    def generics(self, *all_generics: Any, extra: str = "") -> tuple[str, str]:
        """Returns the parameter list and the where clause."""
        lifetimes, parameters, clauses = [extra] if extra else [], [], []
        for generics in all_generics:
            for parameter in generics["params"]:
                name, (kind, it) = parameter["name"], tagged(parameter["kind"])
                if kind == "lifetime" and name != "'_":
                    lifetimes.append(name)
                elif kind == "const":
                    parameters.append(f"const {name}: {self.type(it['type'])}")
                elif kind == "type" and not it["is_synthetic"]:
                    parameters.append(f"{name}: {self.bounds(it['bounds'])}")
            for kind, it in map(tagged, generics["where_predicates"]):
                if kind == "bound_predicate":
                    clauses.append(f"{self.type(it['type'])}: {self.bounds(it['bounds'])}")
                elif kind == "lifetime_predicate":
                    clauses.append(f"{it['lifetime']}: {' + '.join(it['outlives'])}")
        return angled(lifetimes + parameters), " where " + ", ".join(clauses) if clauses else ""

    def call(self, path: str, function: Any, *outer: Any) -> str:
        """A function with the released signature that forwards to `path`."""
        inputs, header = function["sig"]["inputs"], function["header"]
        types = [self.type(it) for _, it in inputs]
        elided, extra = "'_", ""
        if inputs and inputs[0][0] == "self" and types[0].startswith("&'_"):
            elided = extra = "'s"
            types[0] = types[0].replace("'_", elided, 1)
        parameters, clause = self.generics(*outer, function["generics"], extra=extra)
        qualifiers = "".join(f"{it} " for it in ("const", "async", "unsafe") if header[f"is_{it}"])
        declared = ", ".join(f"a{index}: {it}" for index, it in enumerate(types))
        explicit = [
            it["name"]
            for it in function["generics"]["params"]
            if "lifetime" not in it["kind"] and not it["name"].startswith("impl ")
        ]
        path += f"::{angled(explicit)}" if explicit else ""
        body = f"{path}({', '.join(f'a{i}' for i in range(len(types)))})"
        body += ".await" * header["is_async"]
        output = self.type(function["sig"]["output"], elided)
        return f"{qualifiers}fn f{parameters}({declared}) -> {output}{clause} {{ {body} }}"

    def fields(self, path: str, kind: Any, is_open: bool) -> tuple[str, str]:
        """Returns a pattern, and statements that check the types of its bindings."""
        shape, it = tagged(kind)
        ids = it if shape == "tuple" else it["fields"] if it else []
        is_open = is_open or None in ids or (shape != "tuple" and it and it["has_stripped_fields"])
        fields = [self.index[x] for x in ids if x is not None]
        members = [f"{x['name']}: a{i}" for i, x in enumerate(fields)] + [".."] * bool(is_open)
        types = [self.type(x["inner"]["struct_field"]) for x in fields]
        checks = "".join(f"let _: *const ({x}) = &raw const *a{i}; " for i, x in enumerate(types))
        return f"{path} {{ {', '.join(members)} }}", checks

    def data_type(self, path: str, item: Any) -> Iterator[str]:
        kind, it = tagged(item["inner"])
        is_protobuf = self.paths[item["id"]].startswith(PROTOBUF_MODULES)
        is_open = is_protobuf or "non_exhaustive" in item["attrs"]
        parameters, clause = self.generics(it["generics"])
        self.self_type = path + angled([x["name"] for x in it["generics"]["params"]])
        header = f"fn f{parameters}(it: &{self.self_type}){clause}"
        if kind == "struct":
            # A pattern without `..` breaks on a new field exactly when a struct literal does.
            pattern, checks = self.fields(path, it["kind"], is_open)
            yield f"{header} {{ let {pattern} = it; {checks}}}"
        else:
            arms = []
            for variant in map(self.index.__getitem__, it["variants"]):
                shape = variant["inner"]["variant"]["kind"]
                may_grow = "non_exhaustive" in variant["attrs"]
                pattern, checks = self.fields(f"{path}::{variant['name']}", shape, may_grow)
                arms.append(f"{pattern} => {{ {checks}}}")
            yield f"{header} {{ match it {{ {' '.join(arms)}{' _ => {}' * is_open} }} }}"
        impls = [self.index[x]["inner"]["impl"] for x in it["impls"]]
        traits: dict[str, list[str]] = {}
        for impl in impls:
            if impl["blanket_impl"] or impl["is_negative"]:
                continue
            self.self_type = self.type(impl["for"])
            if not impl["trait"]:
                for member in map(self.index.__getitem__, impl["items"]):
                    member_path = f"<{self.self_type}>::{member['name']}"
                    yield from self.probes(member_path, member, impl["generics"])
            elif (trait := self.path(impl["trait"])).split("::")[-1] not in UNSTABLE_TRAITS:
                # The bound is checked at the call of `g`, which inherits the impl's generics.
                parameters, clause = self.generics(impl["generics"])
                if parameters and "<" in trait:
                    key = f"fn f{parameters}(it: {self.self_type}) -> impl @{clause} {{ it }}"
                    yield key.replace("@", trait)
                else:
                    call = f"g::<{self.self_type}>()"
                    key = f"fn f{parameters}(){clause} {{ fn g<X: @>() {{}} {call} }}"
                    traits.setdefault(key, []).append(trait)
        for key, names in traits.items():
            yield key.replace("@", " + ".join(sorted(names)))

    def trait(self, path: str, trait: Any) -> Iterator[str]:
        """Implements the trait with its required items, and with all of them."""
        self.self_type = "Self"
        required: list[str] = []
        provided: list[str] = []
        for member in map(self.index.__getitem__, trait["items"]):
            name, (kind, it) = member["name"], tagged(member["inner"])
            if kind == "assoc_type":
                item = self.bounds(it["bounds"][:1])
                required.append(f"type {name} = std::pin::Pin<Box<dyn {item} + Send>>;")
            elif kind == "function":
                parameters, clause = self.generics(it["generics"])
                inputs = [
                    f"{'self' if x == 'self' else '_'}: {self.type(y)}"
                    for x, y in it["sig"]["inputs"]
                ]
                text = f"fn {name}{parameters}({', '.join(inputs)})"
                text += f" -> {self.type(it['sig']['output'])}{clause} {{ loop {{}} }}"
                (provided if it["has_body"] else required).append(text)
        for items in [required] + [required + provided] * bool(provided):
            yield f"#[derive(Clone, Debug)] struct S; impl {path} for S {{ {' '.join(items)} }}"
        if trait["is_dyn_compatible"] and not any(it.startswith("type") for it in required):
            yield f"fn f(_: &dyn {path}) {{}}"

    def alias(self, path: str, shortest: str, item: Any) -> Iterator[str]:
        """Requires that `path` names the same type or trait as `shortest`, which has the probes."""
        kind, it = tagged(item["inner"])
        parameters, clause = self.generics(it["generics"])
        names = angled([x["name"] for x in it["generics"]["params"]])
        if kind == "trait":
            for one, other in ((path, shortest), (shortest, path)):
                yield f"fn f(it: impl {one}) -> impl {other} {{ it }}"
        else:
            signature = f"(it: *mut {path}{names}) -> *mut {shortest}{names}"
            yield f"fn f{parameters}{signature}{clause} {{ it }}"

    def probes(self, path: str, item: Any, *outer: Any) -> Iterator[str]:
        kind, it = tagged(item["inner"])
        if not outer:
            yield f"use {path};"
            shortest = self.names.get(self.paths.get(item["id"], path), path)
            if shortest != path and kind in ("struct", "enum", "trait"):
                yield from self.alias(path, shortest, item)
                return
        match kind:
            case "struct" | "enum":
                yield from self.data_type(path, item)
            case "trait":
                yield from self.trait(path, it)
            case "function":
                yield self.call(path, it, *outer)
            case "constant" | "assoc_const":
                yield f"const C: {self.type(it['type'])} = {path};".replace("'_", "'static")
            case "static":
                yield f"fn f() -> *const ({self.type(it['type'])}) {{ &raw const {path} }}"
            case "type_alias":
                names = angled([x["name"] for x in it["generics"]["params"]])
                target = self.type(it["type"])
                yield f"fn f{names}(it: *mut {path}{names}) -> *mut ({target}) {{ it }}"
