"""Switches the LoRA weights of a model. The LoRA layers are PEFT's."""

from dataclasses import dataclass
from typing import Any

import peft
import torch
from peft.tuners.lora import LoraLayer

from .devices import Refusal
from .loading import decoder_layers


@dataclass
class Adapter:
    # The name under which PEFT knows all adapters with the same rank, scale and modules.
    name: str
    layers: list[Any]
    # A and B of each layer.
    parameters: list[torch.nn.Parameter]


class Adapters:
    def __init__(self, model: Any) -> None:
        self.model = model
        self.layer_paths = list(decoder_layers(model))
        self.layouts: dict[Any, tuple[str, list[Any]]] = {}
        self.active: Adapter | None = None
        self.dropout = 0.0

    def add(self, targets: list[dict[str, Any]], rank: int, scale: float, values: torch.Tensor) -> Adapter:
        """`values` has A and B of each target."""
        layout = (tuple(target["path"] for target in targets), rank, scale)
        if layout not in self.layouts:
            self.layouts[layout] = self._inject(*layout)
        shapes = [shape for target in targets for shape in ((rank, target["inner"]), (target["outer"], rank))]
        parts = values.split([rows * columns for rows, columns in shapes])
        parameters = [torch.nn.Parameter(part.view(shape)) for part, shape in zip(parts, shapes, strict=True)]
        return Adapter(*self.layouts[layout], parameters)

    def _inject(self, paths: tuple[str, ...], rank: int, scale: float) -> tuple[str, list[Any]]:
        name, own_paths = f"adapter{len(self.layouts)}", [self._own_path(path) for path in paths]
        config = peft.LoraConfig(r=rank, lora_alpha=scale * rank, target_modules=own_paths)
        peft.inject_adapter_in_model(config, self.model, adapter_name=name)
        self.model.eval()
        self._deactivate()
        layers = [self.model.get_submodule(path) for path in own_paths]
        for path, layer in zip(own_paths, layers, strict=True):
            if not isinstance(layer, LoraLayer) or name not in layer.lora_A:
                raise Refusal(f"PEFT {peft.__version__} doesn't adapt `{path}`")
        return name, layers

    def _own_path(self, path: str) -> str:
        """The part before `layers` depends on whether transformers loads a model with its vision encoder."""
        if path.startswith(tuple(f"{layer}." for layer in self.layer_paths)):
            return path
        return self.layer_paths[0].partition("layers.")[0] + path[path.index("layers.") :]

    def _deactivate(self) -> None:
        for module in self.model.modules():
            if isinstance(module, LoraLayer):
                module.set_adapter([])
        self.active, self.dropout = None, 0.0

    def activate(self, adapter: Adapter | None, dropout: float = 0.0) -> None:
        if adapter is self.active and dropout == self.dropout:
            return
        if self.active is not None and (adapter is None or adapter.name != self.active.name):
            self._deactivate()
        if adapter is None:
            return
        for index, layer in enumerate(adapter.layers):
            layer.lora_A[adapter.name].weight = adapter.parameters[2 * index]
            layer.lora_B[adapter.name].weight = adapter.parameters[2 * index + 1]
            layer.set_adapter(adapter.name)
            # A new module is in training mode. This comes last, because `set_adapter` would end that mode.
            layer.lora_dropout[adapter.name] = torch.nn.Dropout(dropout) if dropout else torch.nn.Identity()
        self.active, self.dropout = adapter, dropout
