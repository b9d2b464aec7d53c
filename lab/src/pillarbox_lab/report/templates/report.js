// Optional conveniences: expand or collapse all cells, expand a linked cell, and expand everything for printing.
document.documentElement.classList.add("script");
(() => {
  const allDetails = () => document.querySelectorAll("details");
  const setAllOpen = (open) => allDetails().forEach((details) => { details.open = open; });
  document.getElementById("open-all")?.addEventListener("click", () => setAllOpen(true));
  document.getElementById("close-all")?.addEventListener("click", () => setAllOpen(false));
  const openLinkedCell = () => {
    const target = document.getElementById(decodeURIComponent(location.hash.slice(1)));
    const cell = target?.closest("details");
    if (cell) { cell.open = true; target.scrollIntoView(); }
  };
  addEventListener("hashchange", openLinkedCell);
  openLinkedCell();
  let savedStates = [];
  addEventListener("beforeprint", () => {
    savedStates = [...allDetails()].map((details) => [details, details.open]);
    setAllOpen(true);
  });
  addEventListener("afterprint", () => savedStates.forEach(([details, open]) => { details.open = open; }));
})();
