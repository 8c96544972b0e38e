/* Prevents a double click from submitting a confirmation form twice. */
"use strict";

for (const form of document.querySelectorAll("#content-main form")) {
  let isSubmitted = false;
  form.addEventListener("submit", (event) => {
    if (isSubmitted) event.preventDefault();
    isSubmitted = true;
  });
  // Allow submitting again after the user navigates back to the page.
  window.addEventListener("pageshow", () => { isSubmitted = false; });
}
