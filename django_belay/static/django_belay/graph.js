/* Scrolls a tall diagram so that its first job is vertically centered. */
"use strict";

for (const graph of document.querySelectorAll(".belay-graph")) {
  const first = graph.querySelector(".belay-box").getBoundingClientRect();
  const box = graph.getBoundingClientRect();
  graph.scrollTop = first.top + first.height / 2 - box.top - box.height / 2;
}
