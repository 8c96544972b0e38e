/* Submits an action's progress form repeatedly until the action is complete.
   After an unexpected response, such as a login page, the user must continue with the button. */
"use strict";

(() => {
  const form = document.getElementById("belay-run");
  const button = form.querySelector("input[type=submit]");
  const notice = form.querySelector("[data-notice]");

  function showProgress(page) {
    const nextForm = page.getElementById("belay-run");
    if (!nextForm) {
      throw new Error("The response is not a progress page.");
    }
    form.elements.run.value = nextForm.elements.run.value;
    for (const part of form.querySelectorAll("[data-part]")) {
      part.replaceChildren(...nextForm.querySelector(`[data-part="${part.dataset.part}"]`).childNodes);
    }
    return !("halted" in nextForm.dataset);
  }

  async function next() {
    const response = await fetch(form.action, {
      method: "POST",
      body: new FormData(form),
      headers: { "X-Belay-Run": "1" },
      redirect: "manual",
    });
    if (response.status === 204) {
      window.location.assign(form.dataset.next);
      return false;
    }
    if (!response.ok) {
      throw new Error(`status ${response.status}`);
    }
    return showProgress(new DOMParser().parseFromString(await response.text(), "text/html"));
  }

  async function runToCompletion() {
    button.hidden = true;
    try {
      while (await next());
    } catch {
      notice.hidden = false;
    }
    button.hidden = false;
  }

  if (!("halted" in form.dataset)) {
    runToCompletion();
  }
})();
