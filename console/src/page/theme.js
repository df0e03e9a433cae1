// Applies and stores the choice of theme. It runs before the first paint, to avoid a flash.
{
  const storageKey = "treering-theme";
  const root = document.documentElement;
  try {
    root.style.colorScheme = localStorage.getItem(storageKey) ?? "";
  } catch {
    // Without storage, the page starts with the system theme.
  }
  addEventListener("DOMContentLoaded", () => {
    const select = /** @type {HTMLSelectElement} */ (document.getElementById("theme"));
    select.value = root.style.colorScheme || "light dark";
    select.addEventListener("change", () => {
      root.style.colorScheme = select.value;
      try {
        localStorage.setItem(storageKey, select.value);
      } catch {
        // Without storage, the choice lasts until the page is closed.
      }
    });
  });
}
