// Adds a checkbox that selects all groups on the failures page.
"use strict";
{
  const all = document.getElementById("belay-all-groups");
  if (all) {
    const boxes = [...all.form.querySelectorAll('input[name="group"]')];
    all.hidden = false;
    all.form.addEventListener("change", ({ target }) => {
      if (target === all) boxes.forEach((box) => (box.checked = all.checked));
      all.checked = boxes.every((box) => box.checked);
      all.indeterminate = !all.checked && boxes.some((box) => box.checked);
    });
  }
}
