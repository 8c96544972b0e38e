"""Template tags for ``django_belay/admin/page.html``."""

from __future__ import annotations

from django import template
from django.template.loader_tags import BLOCK_CONTEXT_KEY

register = template.Library()


@register.simple_tag(takes_context=True)
def move_block(context: template.Context, source: str, target: str) -> str:
    """Render the overrides of the block ``source`` in ``target``, leaving the admin theme's own block intact.

    Jazzmin has its own ``page_content`` block, which holds the messages and the ``content`` block.
    """
    blocks = context.render_context[BLOCK_CONTEXT_KEY].blocks
    overrides = [block for block in blocks[source] if block.origin.template_name != "admin/base.html"]
    blocks[source] = [block for block in blocks[source] if block not in overrides]
    blocks[target] += overrides
    return ""
